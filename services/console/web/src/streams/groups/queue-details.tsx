import { Link } from '@tanstack/react-router';
import type { Group } from '../../gen/meridian/v1/groups_pb';
import type { QueueSettings } from '../../gen/meridian/v1/queues_pb';
import { formatCount, formatDuration, pluralise } from '../../text/format';
import { type Column, DataTable } from '../../ui/data-table';
import { DescriptionList } from '../../ui/description-list';
import { EmptyState } from '../../ui/page';
import { StatusBadge } from '../../ui/status-badge';
import { Time } from '../../ui/time';
import { escapeInvisible } from '../events/text';
import { describeCatchUp, formatConsumerLag, formatOldestAge, type MemberRow, memberRows } from './groups';
import { lostText, triesText } from './queues';

interface QueueDetailsProps {
  tenant: string;
  group: Group;
  settings: QueueSettings;
}

/** Shows a work queue's progress, settings and workers. */
export function QueueDetails({ tenant, group, settings }: QueueDetailsProps) {
  const { lag, members, queueCounts, createdMs } = group;
  const catchUp = lag && describeCatchUp(lag);
  const dead = queueCounts?.dead ?? 0n;
  const lost = lostText(queueCounts?.lost ?? 0n, queueCounts?.dropped ?? 0n);
  return (
    <>
      <DescriptionList
        rows={[
          ['Backlog', lag && formatConsumerLag(lag)],
          ['Oldest pending event', lag && lag.events > 0n && formatOldestAge(lag)],
          ['Catch-up estimate', catchUp && <StatusBadge tone={catchUp.tone}>{catchUp.text}</StatusBadge>],
          ['In flight', formatCount(queueCounts?.leased ?? 0n)],
          ['Delayed', formatCount(queueCounts?.delayed ?? 0n)],
          ['Blocked by key ordering', settings.orderedByKey && formatCount(queueCounts?.behindKeys ?? 0n)],
          [
            'Dead letters',
            <StatusBadge key="dead" tone={dead === 0n ? 'good' : 'bad'}>
              {dead === 0n ? 'none' : pluralise(dead, 'event')}
            </StatusBadge>,
          ],
          [
            'Lost',
            lost && (
              <StatusBadge key="lost" tone="bad">
                {lost}
              </StatusBadge>
            ),
          ],
        ]}
      />
      <h3>Settings</h3>
      <DescriptionList
        rows={[
          ['Lease duration', formatDuration(settings.leaseMs)],
          ['Attempts', triesText(settings)],
          ['Ordering', settings.orderedByKey ? 'by key' : 'unordered'],
          ['Delivery delay', settings.delayMs > 0n && formatDuration(settings.delayMs)],
          [
            'Dead-letter stream',
            // The dead-letter stream may not exist until the first dead letter, so link to it only then.
            dead === 0n ? (
              <bdi key="none">{settings.deadLetters}</bdi>
            ) : (
              <Link
                key="some"
                to="/streams/$tenant/$stream"
                params={{ tenant, stream: settings.deadLetters }}
              >
                {settings.deadLetters}
              </Link>
            ),
          ],
          ['Created', <Time key="created" at={createdMs} />],
        ]}
      />
      <h3>Workers</h3>
      {members.length === 0 ? (
        <EmptyState>No worker is processing an event.</EmptyState>
      ) : (
        <DataTable label="Workers" columns={WORKERS} rows={memberRows(group)} rowKey={({ id }) => id} />
      )}
    </>
  );
}

const WORKERS: Column<MemberRow>[] = [
  { id: 'name', header: 'Worker', cell: ({ id, name }) => <bdi title={id}>{escapeInvisible(name)}</bdi> },
  {
    id: 'heard',
    header: 'Last seen',
    numeric: true,
    cell: ({ silentMs }) => `${formatDuration(silentMs)} ago`,
  },
];
