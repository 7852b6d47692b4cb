import { getRouteApi, Link } from '@tanstack/react-router';
import { lazy, Suspense } from 'react';
import { useHasPermission } from '../api/permissions';
import { isUnreachable, regionDataAtRisk } from '../cluster/data-at-risk';
import { firstToFill, formatDiskFull } from '../cluster/disk';
import { bucketMaxima, HOUR_MS } from '../cluster/history';
import { MissedLink } from '../cluster/missed-link';
import { withNodeNames } from '../cluster/node-names';
import { RegionBadge } from '../cluster/region-badge';
import { useRetainedData } from '../cluster/use-retained-data';
import type { RegionSample } from '../gen/meridian/v1/cluster_pb';
import {
  formatByteRate,
  formatBytes,
  formatCompact,
  formatDuration,
  formatEventRate,
  pluralise,
} from '../text/format';
import { DescriptionList } from '../ui/description-list';
import { EmptyState, Page, Panel } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { StatusBadge } from '../ui/status-badge';
import { RegionActionDialog } from './actions';
import { NodesTable } from './nodes-table';
import type { Action } from './region-search';
import { MissingRegionText, RemovalNotice } from './remove-region-dialog';
import { ShardsTable } from './shards-table';
import { useRegion } from './use-region';

const route = getRouteApi('/regions/$region');
const TimeSeriesChart = lazy(async () => ({
  default: (await import('../ui/time-series-chart')).TimeSeriesChart,
}));
const BUCKET_COUNT = 120;

/** Shows a region's nodes and shards, and the operations on them. */
export function RegionPage() {
  const { region: name } = route.useParams();
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const canOperate = useHasPermission('operate');
  const state = useRegion(name);
  const { overview, region, topology } = state;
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
  const open = (action: Action, about: { node?: number; shard?: string } = {}) =>
    void navigate({ search: (before) => ({ sort: before.sort, do: action, ...about }) });
  const close = () => void navigate({ search: (before) => ({ sort: before.sort }) });
  const lost = regionDataAtRisk(region);
  const history = overview.data.regions.get(name) ?? [];
  const { nowMs } = overview.data;
  const full = firstToFill(region.nodes);
  const missed = Math.max(0, ...[...held.values()].map((entry) => entry.missed));
  const seriesOf = (value: (sample: RegionSample) => number | undefined) =>
    bucketMaxima(history, nowMs, BUCKET_COUNT, value).map((entry) => entry ?? null);
  const timestamps = Array.from(
    { length: BUCKET_COUNT },
    (_, part) => nowMs - HOUR_MS + ((part + 1) * HOUR_MS) / BUCKET_COUNT,
  );

  return (
    <Page
      title={`Region ${name}`}
      headerExtra={
        <>
          <RegionBadge region={region} />
          {canOperate && (
            <span className="row">
              <button type="button" onClick={() => open('replicas')}>
                Replication factor…
              </button>
              <button type="button" onClick={() => open('failover')}>
                Fail over…
              </button>
              <button type="button" onClick={() => open('restore')}>
                Restore…
              </button>
              <button type="button" onClick={() => open('remove-region')}>
                Remove region…
              </button>
            </span>
          )}
        </>
      }
    >
      <StaleDataNotice query={overview} />
      <RemovalNotice name={name} />
      {isUnreachable(region) && (
        <div className="notice" role="status">
          <p>
            {region.ageMs === undefined
              ? 'This region has not reported its status yet.'
              : `Showing the last status reported by this region, ${formatDuration(region.ageMs)} ago.`}{' '}
            {region.unreachable !== '' && `Error: ${withNodeNames(region.unreachable, state.nameOf)}`}
          </p>
        </div>
      )}
      <Panel title="Status">
        <DescriptionList
          rows={[
            [
              'Data at risk (RPO)',
              <StatusBadge key="loss" tone={lost.tone}>
                {lost.summary}
                {lost.details !== '' && `, ${lost.details}`}
              </StatusBadge>,
            ],
            [
              'Publish rate',
              region.published &&
                `${formatEventRate(region.published.events)}, ${formatByteRate(region.published.bytes)}`,
            ],
            ['Missed events', missed > 0 && <MissedLink key="missed" region={name} events={missed} />],
            ['Stored', stored(region.nodes.map(({ usage }) => usage?.storedBytes))],
            [
              'First disk to fill',
              full?.node &&
                `${state.nameOf(full.node.id)} ${formatDiskFull(full.usage, nowMs)}, at the current rate`,
            ],
            ['Incarnation (increases with each restore)', region.incarnation],
            ['Replication factor', describeReplication(topology.data?.replication, region.nodes.length)],
          ]}
        />
        <Suspense fallback={<div />}>
          <h3>Events published per second, last hour</h3>
          <TimeSeriesChart
            label={`Events published per second in ${name} over the last hour`}
            at={timestamps}
            lines={[
              {
                label: 'events/s',
                colourName: 'ink-1',
                values: seriesOf(({ published }) => published?.events),
              },
            ]}
            format={formatCompact}
          />
          <h3>Events at risk (not yet mirrored to another region), last hour</h3>
          <TimeSeriesChart
            label={`Events at risk in ${name} over the last hour`}
            at={timestamps}
            lines={[
              {
                label: 'events at risk',
                colourName: 'ink-2',
                values: seriesOf(({ atRiskEvents }) =>
                  atRiskEvents === undefined ? undefined : Number(atRiskEvents),
                ),
              },
            ]}
            format={formatCompact}
          />
        </Suspense>
      </Panel>
      <Panel title="Nodes">
        <NodesTable
          rows={region.nodes}
          held={held}
          nameOf={state.nameOf}
          nowMs={nowMs}
          canOperate={canOperate}
          onAction={(action, node) => open(action, { node })}
        />
      </Panel>
      <Panel
        title="Shards"
        headerExtra={
          <span className="muted">{pluralise(state.shards.length, 'shard')}, including mirrors</span>
        }
      >
        <StaleDataNotice query={state.answers} />
        {state.shards.length > 0 ? (
          <ShardsTable
            rows={state.shards}
            nameOf={state.nameOf}
            sort={search.sort}
            onSort={(sort) => void navigate({ search: (before) => ({ ...before, sort }), replace: true })}
            onMove={canOperate ? (shard) => open('move', { shard }) : undefined}
          />
        ) : (
          <EmptyState>{state.answers.isLoading ? 'Loading…' : 'No node is reporting its shards.'}</EmptyState>
        )}
      </Panel>
      {canOperate && search.do !== undefined && (
        <RegionActionDialog
          key={`${search.do} ${search.node}`}
          action={search.do}
          region={region}
          node={search.node}
          shard={search.shard}
          state={state}
          onClose={close}
        />
      )}
    </Page>
  );
}

function stored(sizes: readonly (bigint | undefined)[]): string | undefined {
  const known = sizes.filter((size) => size !== undefined);
  return known.length === 0
    ? undefined
    : `${formatBytes(known.reduce((all, size) => all + size, 0n))} across all nodes`;
}

/** A shard has at most one replica on each node, so a small region has fewer replicas than are configured. */
function describeReplication(factor: number | undefined, nodeCount: number): string | number | undefined {
  if (factor === undefined || factor <= nodeCount) return factor;
  return `${nodeCount} now, ${factor} configured. Add ${pluralise(factor - nodeCount, 'node')} to reach ${factor}.`;
}
