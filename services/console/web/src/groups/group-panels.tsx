// The members, partitions and settings on a group's page.

import { useMemo, useState } from 'react';
import { useRpcQuery } from '../api/calls';
import { ClusterService } from '../gen/meridian/v1/cluster_pb';
import type { Group } from '../gen/meridian/v1/groups_pb';
import type { QueueSettings } from '../gen/meridian/v1/queues_pb';
import type { StreamRef } from '../streams/events/subscription';
import { escapeInvisible, escapeMultiline } from '../streams/events/text';
import {
  formatConsumerLag,
  formatOldestAge,
  type MemberRow,
  memberRows,
  type PartitionRow,
  partitionRows,
  rangesText,
  unassignedPartitions,
} from '../streams/groups/groups';
import { triesText } from '../streams/groups/queues';
import { formatDuration } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { DescriptionList } from '../ui/description-list';
import { Panel } from '../ui/page';
import { Time } from '../ui/time';
import { POLL_INTERVAL_MS } from './use-group';

const MEMBERS: Column<MemberRow>[] = [
  { id: 'name', header: 'Name', cell: ({ id, name }) => <bdi title={id}>{escapeInvisible(name)}</bdi> },
  { id: 'host', header: 'Host', cell: ({ host }) => <bdi>{host === '' ? '–' : escapeInvisible(host)}</bdi> },
  { id: 'partitions', header: 'Partitions', cell: ({ partitions }) => partitions },
  {
    id: 'seen',
    header: 'Last seen',
    numeric: true,
    cell: ({ silentMs }) => `${formatDuration(silentMs)} ago`,
  },
];
const WORKERS = MEMBERS.filter(({ id }) => id === 'name' || id === 'seen');

/** Lists a group's members, or the workers of a queue that hold leases. */
export function MembersPanel({ group }: { group: Group }) {
  const isQueue = group.queue !== undefined;
  const title = isQueue ? 'Workers' : 'Members';
  const unassigned = isQueue ? [] : unassignedPartitions(group.partitions);
  return (
    <Panel title={title}>
      {group.members.length === 0 ? (
        <p className="muted">{isQueue ? 'No worker is processing an event.' : 'No active members.'}</p>
      ) : (
        <>
          <DataTable
            label={title}
            columns={isQueue ? WORKERS : MEMBERS}
            rows={memberRows(group)}
            rowKey={({ id }) => id}
          />
          {unassigned.length > 0 && (
            <p>Partitions waiting to be assigned to a member: {rangesText(unassigned)}.</p>
          )}
        </>
      )}
    </Panel>
  );
}

const PARTITIONS: Column<PartitionRow>[] = [
  {
    id: 'partition',
    header: 'Partition',
    width: '6rem',
    sortBy: ({ partition }) => partition,
    cell: ({ partition }) => partition,
  },
  {
    id: 'member',
    header: 'Member',
    sortBy: ({ member }) => member,
    cell: ({ member }) =>
      member === '' ? <span className="muted">unassigned</span> : <bdi>{escapeInvisible(member)}</bdi>,
  },
  { id: 'committed', header: 'Committed offset', numeric: true, cell: ({ committed }) => committed },
  { id: 'end', header: 'End offset', numeric: true, cell: ({ end }) => end },
  {
    id: 'lag',
    header: 'Lag',
    numeric: true,
    sortBy: ({ lag }) => lag?.events,
    cell: ({ lag }) => lag && formatConsumerLag(lag),
  },
  {
    id: 'age',
    header: 'Lag age',
    numeric: true,
    sortBy: ({ lag }) => lag?.oldestMs,
    cell: ({ lag }) => lag && formatOldestAge(lag),
  },
];

interface PartitionsPanelProps {
  source: StreamRef;
  group: Group;
  /** A node of the group's region, if that is not the console's region. */
  node: number | undefined;
}

export function PartitionsPanel({ source, group, node }: PartitionsPanelProps) {
  const [sort, setSort] = useState<string>();
  const lanes = useRpcQuery(
    ClusterService.method.listLanes,
    { stream: source },
    { node, refetchIntervalMs: POLL_INTERVAL_MS },
  ).data?.lanes;
  const rows = useMemo(() => partitionRows(group, lanes ?? []), [group, lanes]);
  return (
    <Panel title="Partitions">
      <DataTable
        label="Partitions"
        columns={PARTITIONS}
        rows={rows}
        rowKey={({ partition }) => String(partition)}
        sort={sort}
        defaultSort="partition"
        onSort={setSort}
      />
    </Panel>
  );
}

export function FilterPanel({ filter }: { filter: string }) {
  return (
    <Panel title="Filter">
      <pre className="wrap" dir="ltr">
        {escapeMultiline(filter)}
      </pre>
      <p className="muted">
        Only matching events are delivered. The lag includes events that have not been tested yet.
      </p>
    </Panel>
  );
}

export function QueueSettingsPanel({ settings, createdMs }: { settings: QueueSettings; createdMs: bigint }) {
  return (
    <Panel title="Settings">
      <DescriptionList
        rows={[
          ['Lease duration', formatDuration(settings.leaseMs)],
          ['Attempts', triesText(settings)],
          ['Ordering', settings.orderedByKey ? 'by key' : 'unordered'],
          ['Delivery delay', settings.delayMs > 0n && formatDuration(settings.delayMs)],
          ['Dead-letter stream', settings.deadLetters],
          ['Created', <Time key="created" at={createdMs} />],
        ]}
      />
    </Panel>
  );
}
