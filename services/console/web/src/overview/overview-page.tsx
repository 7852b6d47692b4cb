import { getRouteApi, Navigate } from '@tanstack/react-router';
import { lazy, Suspense } from 'react';
import { useRpcQuery } from '../api/calls';
import { useHasPermission, usePermission } from '../api/permissions';
import { isUnreachable } from '../cluster/data-at-risk';
import { linkKey } from '../cluster/history';
import { pickRegionNode } from '../cluster/node-state';
import type { RetainedData } from '../cluster/retained-data';
import { useNodeNames } from '../cluster/use-node-names';
import { useOverview } from '../cluster/use-overview';
import { useRetainedData } from '../cluster/use-retained-data';
import type { WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { GroupHealth } from '../gen/meridian/v1/stats_pb';
import { TopologyService } from '../gen/meridian/v1/topology_pb';
import { useTenant } from '../streams/tenants';
import { HistoryRangeSelect } from '../ui/history-range';
import { Page, Panel } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { StatusBadge } from '../ui/status-badge';
import { ChangesPanel } from './changes-panel';
import { joinProgress } from './join-progress';
import { LagMatrix } from './lag-matrix';
import styles from './overview.module.css';
import { clusterHealth, findProblems } from './problems';
import { ProblemsPanel } from './problems-panel';
import { RegionCard } from './region-card';
import type { OverviewSearch } from './routes';
import { TopPanels, useLaggingGroups } from './top-panels';
import { MAX_FULLY_LABELLED_REGIONS } from './topology-layout';
import { TopologyPanel } from './topology-panel';
import { UpgradeNotice } from './upgrade-notice';

const route = getRouteApi('/');
const AddRegionDialog = lazy(() => import('./add-region-dialog'));
const AddShardsDialog = lazy(() => import('./add-shards-dialog'));
const LinkDialog = lazy(() => import('./link-dialog'));

/** Shows current problems, each region's data at risk, the top consumers and streams, replication between regions and recent changes. */
export function OverviewPage() {
  const { link, focus, do: action } = route.useSearch();
  const navigate = route.useNavigate();
  const overview = useOverview();
  const nameOf = useNodeNames();
  const { data } = overview;
  const retained = useRetainedByRegion(data?.now.regions ?? []);
  const canOperate = useHasPermission('operate');
  const canAudit = useHasPermission('audit', 'system/audit');
  const regionList = useRpcQuery(
    TopologyService.method.listRegions,
    {},
    { refetchIntervalMs: 2000, enabled: data !== undefined },
  );
  const joining = joinProgress(regionList.data?.regions ?? []);
  const tenant = useTenant();
  const stalled = useLaggingGroups(tenant, GroupHealth.STALLED).data;
  const change = (to: OverviewSearch, replace = false) =>
    void navigate({ search: (before) => ({ ...before, ...to }), replace, resetScroll: false });
  const close = () => change({ link: undefined, do: undefined });
  // A key that is limited to some streams cannot view the overview.
  if (usePermission('view') === false) return <Navigate to="/streams" replace />;
  if (data === undefined) {
    return (
      <Page title="Overview">
        {overview.isLoading ? <p role="status">Loading…</p> : <StaleDataNotice query={overview} />}
      </Page>
    );
  }
  const inputs = { cluster: data.now, retained, joining: [...joining.keys()], nameOf, stalled };
  const problems = findProblems(inputs);
  const { tone, text } = clusterHealth(inputs, problems);
  const needsWideTopology = data.now.regions.length >= MAX_FULLY_LABELLED_REGIONS;
  const visible = data.now.links.find((entry) => linkKey(entry) === link);
  return (
    <Page
      title="Overview"
      headerExtra={
        <>
          <StatusBadge tone={tone}>{text}</StatusBadge>
          <div className="row to-end">
            <HistoryRangeSelect />
            {canOperate && (
              <>
                <button type="button" onClick={() => change({ do: 'add-region' })}>
                  Add region…
                </button>
                <button type="button" onClick={() => change({ do: 'add-shards' })}>
                  Add shards…
                </button>
              </>
            )}
          </div>
        </>
      }
    >
      <StaleDataNotice query={overview} />
      <UpgradeNotice featureLevel={data.now.featureLevel} />
      {[...joining].map(([name, progress]) => (
        <div key={name} className="notice">
          <p>{progress}</p>
        </div>
      ))}
      <ProblemsPanel problems={problems} />
      <div className={overview.apiError === undefined ? styles.regions : `${styles.regions} ${styles.old}`}>
        {data.now.regions.map((region) => (
          <RegionCard
            key={region.id}
            region={region}
            overview={data}
            missed={retained.get(region.name)?.missed ?? 0}
            nameOf={nameOf}
          />
        ))}
      </div>
      {tenant !== undefined && <TopPanels tenant={tenant} />}
      <div className={needsWideTopology ? `${styles.columns} ${styles.wide}` : styles.columns}>
        <TopologyPanel
          cluster={data.now}
          joining={inputs.joining}
          selected={focus}
          onSelect={(region) => change({ focus: region }, true)}
        />
        {canAudit && <ChangesPanel nowMs={data.nowMs} />}
      </div>
      {data.now.regions.length > 1 && (
        <Panel title="Replication lag">
          <LagMatrix overview={data} />
        </Panel>
      )}
      <Suspense>
        {action === 'add-region' && <AddRegionDialog onClose={close} />}
        {action === 'add-shards' && <AddShardsDialog onClose={close} />}
      </Suspense>
      {visible !== undefined && (
        <Suspense>
          <LinkDialog link={visible} overview={data} onClose={close} />
        </Suspense>
      )}
    </Page>
  );
}

/** Returns the retained data and missed events that one node of each reachable region reports. */
function useRetainedByRegion(regions: readonly WorldRegion[]): ReadonlyMap<string, RetainedData> {
  const requested = regions.flatMap((region) => {
    const nodes = region.nodes.flatMap(({ node }) => node ?? []);
    const node = isUnreachable(region) ? undefined : pickRegionNode(nodes, region.name);
    return node === undefined ? [] : [{ name: region.name, node }];
  });
  const held = useRetainedData(requested.map(({ node }) => node));
  return new Map(
    requested.flatMap(({ name, node }) => {
      const data = held.get(node);
      return data === undefined ? [] : [[name, data] as const];
    }),
  );
}
