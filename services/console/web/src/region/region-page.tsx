import { getRouteApi, Link } from '@tanstack/react-router';
import { useHasPermission } from '../api/permissions';
import { explainDataAtRisk, isUnreachable } from '../cluster/data-at-risk';
import { firstToFill, formatDiskFull } from '../cluster/disk';
import { MissedLink } from '../cluster/missed-link';
import { withNodeNames } from '../cluster/node-names';
import { countDownNodes } from '../cluster/node-state';
import { RegionBadge } from '../cluster/region-badge';
import { useRetainedData } from '../cluster/use-retained-data';
import { describeZoneSurvival } from '../cluster/zones';
import { formatByteRate, formatBytes, formatDuration, formatEventRate, pluralise } from '../text/format';
import { Figure, Figures } from '../ui/figures';
import { HistoryChart } from '../ui/history-chart';
import { HistoryRangeSelect } from '../ui/history-range';
import { Page, Panel } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { StatusBadge } from '../ui/status-badge';
import { RegionActionDialog } from './actions';
import { BalancePanel } from './balance-panel';
import { NodesTable } from './nodes-table';
import type { Action, RegionSearch } from './region-search';
import { MissingRegionText, RemovalNotice } from './remove-region-dialog';
import { ShardsPanel } from './shards-panel';
import { describeReplicas, mayNeedRestore } from './summary';
import { useRegion } from './use-region';

const route = getRouteApi('/regions/$region');

/** Shows a region's nodes and shards, and the operations on them. */
export function RegionPage() {
  const { region: name } = route.useParams();
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const canOperate = useHasPermission('operate');
  const state = useRegion(name);
  const { overview, region } = state;
  const held = useRetainedData(state.requested);

  if (overview.data === undefined) {
    return (
      <Page title={name}>
        {overview.isLoading ? <p role="status">Loading…</p> : <StaleDataNotice query={overview} />}
      </Page>
    );
  }
  if (region === undefined) {
    return (
      <Page title={name}>
        <p>
          <MissingRegionText name={name} /> Go to the <Link to="/">overview</Link>.
        </p>
      </Page>
    );
  }
  const change = (to: RegionSearch, replace = false) =>
    void navigate({
      search: ({ do: _, node, shard, ...kept }) => ({ ...kept, ...to }),
      replace,
      resetScroll: false,
    });
  const open = (action: Action, about: { node?: number; shard?: string } = {}) =>
    change({ do: action, ...about });
  const button = (action: Action, text: string) => (
    <button
      type="button"
      className={action === 'remove-region' ? 'destructive' : undefined}
      onClick={() => open(action)}
    >
      {text}
    </button>
  );
  const hasOtherRegions = overview.data.now.regions.length > 1;
  const isReachable = !isUnreachable(region);
  const downCount = countDownNodes(region.nodes);
  const replicas = describeReplicas(state);
  const lost = explainDataAtRisk(region, overview.data.now.regions.length);
  const zones = describeZoneSurvival(region, state.nameOf);
  const history = overview.data.regions.get(name) ?? [];
  const { nowMs } = overview.data;
  const full = firstToFill(region.nodes);
  const missed = Math.max(0, ...[...held.values()].map((entry) => entry.missed));

  return (
    <Page
      title={`Region ${name}`}
      headerExtra={
        <>
          <RegionBadge region={region} />
          {canOperate && (
            <span className="row">
              {isReachable && region.nodes.length > 1 && button('replicas', 'Replication factor…')}
              {hasOtherRegions && button('failover', 'Fail over…')}
              {hasOtherRegions && isReachable && button('failback', 'Fail back…')}
              {(!isReachable || mayNeedRestore(state)) && button('restore', 'Restore…')}
              {hasOtherRegions && button('remove-region', 'Remove region…')}
            </span>
          )}
        </>
      }
    >
      <StaleDataNotice query={overview} />
      <RemovalNotice name={name} />
      {!isReachable && (
        <div className="notice" role="status">
          <p>
            {region.ageMs === undefined
              ? 'This region has not reported its status yet.'
              : `Showing the last status reported by this region, ${formatDuration(region.ageMs)} ago.`}{' '}
            {region.unreachable !== '' && `Error: ${withNodeNames(region.unreachable, state.nameOf)}`}
          </p>
        </div>
      )}
      {missed > 0 && (
        <p>
          <MissedLink region={name} events={missed} />
        </p>
      )}
      <Figures>
        <Figure name="Data at risk (RPO)" note={lost.details}>
          <span className={`tone-${lost.tone}`}>{lost.summary}</span>
        </Figure>
        <Figure name="Publish rate" note={region.published && formatByteRate(region.published.bytes)}>
          {region.published === undefined ? 'unknown' : formatEventRate(region.published.events)}
        </Figure>
        <Figure
          name="Stored on all nodes"
          note={
            full?.node && `${state.nameOf(full.node.id)} will be full ${formatDiskFull(full.usage, nowMs)}`
          }
        >
          {stored(region.nodes.map(({ usage }) => usage?.storedBytes))}
        </Figure>
        <Figure
          name="Nodes up"
          note={
            region.incarnation > 1 &&
            `Incarnation ${region.incarnation}, after ${pluralise(region.incarnation - 1, 'restore')}`
          }
        >
          {isReachable ? `${region.nodes.length - downCount} of ${region.nodes.length}` : 'unknown'}
        </Figure>
        <Figure name="Replicas per shard" note={replicas.note}>
          {replicas.value}
        </Figure>
      </Figures>
      <Panel title="History" headerExtra={<HistoryRangeSelect />}>
        <div className="charts">
          <HistoryChart
            title="Events published per second"
            samples={history}
            untilMs={nowMs}
            lines={{ published: ({ published }) => published?.events }}
          />
          <HistoryChart
            title="Unmirrored events"
            samples={history}
            untilMs={nowMs}
            lines={{ unmirrored: ({ atRiskEvents }) => atRiskEvents }}
          />
        </div>
      </Panel>
      <Panel title="Nodes">
        <NodesTable
          rows={region.nodes}
          shards={state.shards}
          held={held}
          nameOf={state.nameOf}
          nowMs={nowMs}
          canOperate={canOperate}
          onAction={(action, node) => open(action, { node })}
        />
      </Panel>
      <Panel title="Zones">
        <p>
          <StatusBadge tone={zones.tone}>{zones.summary}</StatusBadge>
        </p>
        {zones.details.map((sentence) => (
          <p key={sentence}>{sentence}</p>
        ))}
      </Panel>
      {isReachable && region.nodes.length > 1 && (
        <BalancePanel region={name} state={state} onAction={canOperate ? open : undefined} />
      )}
      <ShardsPanel
        state={state}
        search={search}
        onChange={(to) => change(to, true)}
        onMove={canOperate ? (shard) => open('move', { shard }) : undefined}
      />
      {canOperate && search.do !== undefined && (
        <RegionActionDialog
          key={`${search.do} ${search.node}`}
          action={search.do}
          region={region}
          node={search.node}
          shard={search.shard}
          state={state}
          onClose={() => change({})}
        />
      )}
    </Page>
  );
}

function stored(sizes: readonly (bigint | undefined)[]): string {
  const known = sizes.filter((size) => size !== undefined);
  return known.length === 0 ? 'unknown' : formatBytes(known.reduce((all, size) => all + size, 0n));
}
