import { getRouteApi } from '@tanstack/react-router';
import { useMemo } from 'react';
import { useRpcQuery } from '../api/calls';
import { ClusterService, type LaneEnds } from '../gen/meridian/v1/cluster_pb';
import type { Stream } from '../gen/meridian/v1/streams_pb';
import { formatBytes, formatCount, pluralise } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { DescriptionList } from '../ui/description-list';
import { EmptyState, Panel } from '../ui/page';
import { SearchField } from '../ui/search-field';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { Time } from '../ui/time';
import { CompactionPanel } from './compaction-panel';
import type { StreamRef } from './events/subscription';
import { escapeInvisible } from './events/text';
import { GapsPanel } from './gaps/gaps-panel';
import { KIND_NAMES, kindOf } from './home';
import { HomePanel } from './home-panel';
import { describeMinRegions } from './min-regions';
import { countBetween } from './offsets';
import { type Origins, useOrigins } from './origins';
import { describeMove, describeRegions, priorityName } from './placement';
import { formatRetention } from './retention';
import { RetentionPanel } from './retention-status/retention-panel';
import { ClientsPanel } from './schemas/clients-panel';
import { ContractPanel } from './schemas/contract-panel';
import { describeIdempotencyWindow } from './settings';
import { StreamFrame } from './stream-frame';
import { TieringPanel } from './tiering-panel';
import { StreamFigures, TrafficPanel } from './traffic';

const route = getRouteApi('/streams/$tenant/$stream');
const POLL_INTERVAL_MS = 2000;

/** Shows a stream's traffic, contract, settings, clients and lanes. */
export function StreamPage() {
  const source = route.useParams();
  const { do: action, edit } = route.useSearch();
  const navigate = route.useNavigate();
  return (
    <StreamFrame
      source={source}
      action={action}
      onAction={(to) => void navigate({ search: (before) => ({ ...before, do: to }) })}
    >
      {(stream, isStoredHere) => (
        <>
          <StreamFigures source={source} />
          <TrafficPanel source={source} />
          <ContractPanel
            source={source}
            isEditing={edit === 'contract'}
            onEditing={(isEditing) =>
              void navigate({ search: (before) => ({ ...before, edit: isEditing ? 'contract' : undefined }) })
            }
          />
          <Settings stream={stream} />
          <HomePanel stream={stream} />
          <CompactionPanel stream={stream} />
          <GapsPanel source={source} />
          <RetentionPanel source={source} />
          {stream.tiering !== undefined && (
            <TieringPanel source={source} status={stream.tiering} labels={stream.settings?.labels ?? {}} />
          )}
          <ClientsPanel source={source} />
          {isStoredHere && <Sizes source={source} partitions={stream.settings?.partitions ?? 0} />}
        </>
      )}
    </StreamFrame>
  );
}

function Settings({ stream }: { stream: Stream }) {
  const { id, name, settings, regions, shardMove, createdAtMs, version } = stream;
  const labels = Object.entries(settings?.labels ?? {});
  return (
    <Panel title="Settings">
      <DescriptionList
        rows={[
          ['Kind', KIND_NAMES[kindOf(settings?.home)]],
          ['Partitions', formatCount(settings?.partitions ?? 0)],
          ['Stored in', describeRegions(regions)],
          ...(shardMove ? [['Move to other shards', describeMove(shardMove)] as const] : []),
          ['Replication priority', priorityName(settings?.priority ?? 0)],
          ['Retention', formatRetention(settings ?? {})],
          ...Object.entries(settings?.regionRetention ?? {}).map(
            ([region, own]) => [`Retention in ${region}`, formatRetention(own, true)] as const,
          ),
          ['Acknowledgement', describeMinRegions(settings?.minRegions)],
          ['Idempotency window', describeIdempotencyWindow(settings?.labels ?? {})],
          ['Created', <Time key="created" at={createdAtMs} showUtc />],
          ['Tenant', name?.tenant],
          ['Stream ID', String(id)],
          ['Settings version', String(version)],
          [
            'Labels',
            labels.length === 0
              ? undefined
              : labels.map(([key, value]) => (
                  <div key={key}>
                    <bdi dir="ltr">{escapeInvisible(`${key}=${value}`)}</bdi>
                  </div>
                )),
          ],
        ]}
      />
    </Panel>
  );
}

function Sizes({ source, partitions }: { source: StreamRef; partitions: number }) {
  const { tenant, stream } = source;
  const lanes = useRpcQuery(
    ClusterService.method.listLanes,
    { stream: { tenant, stream } },
    { refetchIntervalMs: POLL_INTERVAL_MS },
  );
  const origins = useOrigins();
  const { data } = lanes;
  if (data === undefined || origins === undefined) {
    return lanes.isLoading ? <p role="status">Loading…</p> : <StaleDataNotice query={lanes} />;
  }
  return (
    <>
      <StaleDataNotice query={lanes} />
      <Regions lanes={data.lanes} />
      <Lanes rows={data.lanes} origins={origins} partitions={partitions} />
    </>
  );
}

interface RegionSize {
  region: string;
  events: bigint;
  bytes: bigint;
}

const REGION_COLUMNS: Column<RegionSize>[] = [
  { id: 'region', header: 'Region', cell: ({ region }) => region },
  { id: 'events', header: 'Events', numeric: true, cell: ({ events }) => formatCount(events) },
  { id: 'bytes', header: 'Size', numeric: true, cell: ({ bytes }) => formatBytes(bytes) },
];

/** Shows how much of the stream each region published. */
function Regions({ lanes }: { lanes: readonly LaneEnds[] }) {
  const sizes = new Map<string, RegionSize>();
  for (const { originRegion: region, start, end, bytes } of lanes) {
    const before = sizes.get(region) ?? { events: 0n, bytes: 0n };
    const events = before.events + countBetween(start, end);
    sizes.set(region, { region, events, bytes: before.bytes + bytes });
  }
  const rows = [...sizes.values()].sort((a, b) => a.region.localeCompare(b.region));
  return (
    <Panel title="Events by origin region">
      {rows.length === 0 ? (
        <EmptyState>No events have been published to this stream. Select Publish to send one.</EmptyState>
      ) : (
        <DataTable
          label="Origin regions"
          columns={REGION_COLUMNS}
          rows={rows}
          rowKey={({ region }) => region}
        />
      )}
    </Panel>
  );
}

interface LaneRow extends LaneEnds {
  partition: number;
  writer: string;
}

const COLUMNS: Column<LaneRow>[] = [
  {
    id: 'partition',
    header: 'Partition',
    numeric: true,
    width: '6rem',
    sortBy: ({ partition }) => partition,
    cell: ({ partition }) => partition,
  },
  { id: 'origin', header: 'Origin', sortBy: ({ writer }) => writer, cell: ({ writer }) => writer },
  { id: 'start', header: 'First offset', numeric: true, cell: ({ start }) => formatCount(start) },
  {
    id: 'end',
    header: 'Next offset',
    numeric: true,
    sortBy: ({ end }) => end,
    cell: ({ end }) => formatCount(end),
  },
  {
    id: 'bytes',
    header: 'Size',
    numeric: true,
    sortBy: ({ bytes: size }) => size,
    cell: ({ bytes: size }) => formatBytes(size),
  },
];

function Lanes({
  rows,
  origins,
  partitions,
}: {
  rows: readonly LaneEnds[];
  origins: Origins;
  partitions: number;
}) {
  const { q, sort } = route.useSearch();
  const navigate = route.useNavigate();
  const all = useMemo(
    () =>
      rows.map((lane): LaneRow => {
        const incarnation = lane.lane?.origin?.incarnation ?? 1;
        return {
          ...lane,
          partition: lane.lane?.partition ?? 0,
          writer: origins.writer({ region: lane.originRegion, incarnation }),
        };
      }),
    [rows, origins],
  );
  const visible =
    q === undefined
      ? all
      : all.filter(({ partition, writer }) => String(partition) === q || writer.includes(q));
  const nonEmptyCount = new Set(all.map(({ partition }) => partition)).size;
  const change = (to: { q?: string | undefined; sort?: string | undefined }) =>
    void navigate({ search: (before) => ({ ...before, ...to }), replace: true });
  return (
    <Panel
      title="Partitions"
      headerExtra={
        <SearchField
          label="Search by partition or origin"
          value={q ?? ''}
          onChange={(text) => change({ q: text === '' ? undefined : text.trim() })}
        />
      }
    >
      <p className="muted">
        Each partition has one lane (log) per origin region. Partitions with events:{' '}
        {formatCount(nonEmptyCount)} of {pluralise(partitions, 'partition')}.
      </p>
      {visible.length > 0 ? (
        <DataTable
          label="Lanes"
          columns={COLUMNS}
          rows={visible}
          rowKey={({ partition, writer }) => `${partition} ${writer}`}
          sort={sort}
          onSort={(to) => change({ sort: to })}
        />
      ) : (
        <EmptyState>
          {all.length === 0
            ? 'No lanes yet. A lane is created when its first event is published.'
            : 'No lanes match your search.'}
        </EmptyState>
      )}
    </Panel>
  );
}
