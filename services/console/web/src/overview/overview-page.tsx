import { getRouteApi, Navigate } from '@tanstack/react-router';
import { lazy, Suspense } from 'react';
import { useRpcQuery } from '../api/calls';
import { useHasPermission, usePermission } from '../api/permissions';
import { isUnreachable } from '../cluster/data-at-risk';
import { linkKey } from '../cluster/history';
import { pickRegionNode } from '../cluster/node-state';
import { useNodeNames } from '../cluster/use-node-names';
import { useOverview } from '../cluster/use-overview';
import { useRetainedData } from '../cluster/use-retained-data';
import type { WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { TopologyService } from '../gen/meridian/v1/topology_pb';
import { Page, Panel } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { StatusBadge } from '../ui/status-badge';
import { clusterHealth } from './cluster-health';
import { joinProgress } from './join-progress';
import { LagMatrix } from './lag-matrix';
import styles from './overview.module.css';
import { RegionCard } from './region-card';

const route = getRouteApi('/');
const AddRegionDialog = lazy(() => import('./add-region-dialog'));
const AddShardsDialog = lazy(() => import('./add-shards-dialog'));
const LinkDialog = lazy(() => import('./link-dialog'));

/** Shows all regions, their data at risk and the replication lag between them. */
export function OverviewPage() {
  const { link, do: action } = route.useSearch();
  const navigate = route.useNavigate();
  const overview = useOverview();
  const nameOf = useNodeNames();
  const { data } = overview;
  const missed = useMissed(data?.now.regions ?? []);
  const canOperate = useHasPermission('operate');
  const regionList = useRpcQuery(
    TopologyService.method.listRegions,
    {},
    { refetchIntervalMs: 2000, enabled: data !== undefined },
  );
  const joining = joinProgress(regionList.data?.regions ?? []);
  const close = () => void navigate({ search: {} });
  // A key that is limited to some streams cannot view the overview.
  if (usePermission('view') === false) return <Navigate to="/streams" replace />;
  if (data === undefined) {
    return (
      <Page title="Overview">
        {overview.isLoading ? <p role="status">Loading…</p> : <StaleDataNotice query={overview} />}
      </Page>
    );
  }
  const { tone, text } = clusterHealth(data.now, [...missed.keys()], [...joining.keys()]);
  const visible = data.now.links.find((entry) => linkKey(entry) === link);
  return (
    <Page
      title="Overview"
      headerExtra={
        <>
          <StatusBadge tone={tone}>{text}</StatusBadge>
          {canOperate && (
            <span className="row">
              <button type="button" onClick={() => void navigate({ search: { do: 'add-region' } })}>
                Add region…
              </button>
              <button type="button" onClick={() => void navigate({ search: { do: 'add-shards' } })}>
                Add shards…
              </button>
            </span>
          )}
        </>
      }
    >
      <StaleDataNotice query={overview} />
      {[...joining].map(([name, progress]) => (
        <div key={name} className="notice">
          <p>{progress}</p>
        </div>
      ))}
      <div className={overview.apiError === undefined ? styles.regions : `${styles.regions} ${styles.old}`}>
        {data.now.regions.map((region) => (
          <RegionCard
            key={region.id}
            region={region}
            overview={data}
            missed={missed.get(region.name) ?? 0}
            nameOf={nameOf}
          />
        ))}
      </div>
      {data.now.regions.length > 1 && (
        <Panel title="Replication lag">
          <LagMatrix overview={data} />
        </Panel>
      )}
      {data.now.witnesses.length > 0 && (
        <Panel title="Witnesses">
          <p className="row">
            {data.now.witnesses.map(({ id, region, live }) => (
              <StatusBadge key={id} tone={live ? 'good' : 'bad'}>
                {region} (node {id}): {live ? 'healthy' : 'unreachable'}
              </StatusBadge>
            ))}
          </p>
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

/** Returns the missed event count of each region that has any. Any node of a region can report it. */
function useMissed(regions: readonly WorldRegion[]): ReadonlyMap<string, number> {
  const requested = regions.flatMap((region) => {
    const nodes = region.nodes.flatMap(({ node }) => node ?? []);
    const node = isUnreachable(region) ? undefined : pickRegionNode(nodes, region.name);
    return node === undefined ? [] : [{ name: region.name, node }];
  });
  const held = useRetainedData(requested.map(({ node }) => node));
  const missed = requested.map(({ name, node }) => [name, held.get(node)?.missed ?? 0] as const);
  return new Map(missed.filter(([, events]) => events > 0));
}
