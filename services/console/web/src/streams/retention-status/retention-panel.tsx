import { formatBytes, formatCount } from '../../text/format';
import { formatLocalDate } from '../../text/timestamps';
import { CommandLine } from '../../ui/command-line';
import { type Column, DataTable } from '../../ui/data-table';
import { Panel } from '../../ui/page';
import { StatusBadge } from '../../ui/status-badge';
import { Time } from '../../ui/time';
import type { StreamRef } from '../events/subscription';
import { useTenantArgs } from '../tenants';
import { isNoteworthy, type RetentionRow } from './retention-row';
import { useRetentionRows } from './use-retention-rows';

/** Shows a stream's retention in each region. Renders nothing if all regions retain everything forever. */
export function RetentionPanel({ source: { tenant, stream } }: { source: StreamRef }) {
  const rows = useRetentionRows({ tenant, stream });
  const tenantArgs = useTenantArgs(tenant);
  if (!rows.some(isNoteworthy)) return null;
  return (
    <Panel title="Retention">
      <DataTable label="Retention by region" columns={COLUMNS} rows={rows} rowKey={({ region }) => region} />
      <CommandLine words={['stream', 'explain', stream, ...tenantArgs]} />
    </Panel>
  );
}

const COLUMNS: Column<RetentionRow>[] = [
  { id: 'region', header: 'Region', cell: ({ region }) => region },
  { id: 'keeps', header: 'Retention', cell: ({ retention }) => <span className="nowrap">{retention}</span> },
  { id: 'events', header: 'Events', numeric: true, cell: ({ events }) => formatCount(events) },
  { id: 'bytes', header: 'Size', numeric: true, cell: (row) => formatBytes(row.bytes) },
  {
    id: 'oldest',
    header: 'Oldest event',
    cell: ({ oldestMs }) => (oldestMs === undefined ? '–' : <Time at={oldestMs} />),
  },
  { id: 'goes', header: 'Next deletion', cell: (row) => <NextDeletion row={row} /> },
  {
    id: 'disk',
    header: 'Disk forecast',
    cell: (row) => (
      <span className="nowrap">
        <Disks row={row} />
      </span>
    ),
  },
];

function NextDeletion({ row: { deletions, oldestMs } }: { row: RetentionRow }) {
  if (deletions.length === 0) return oldestMs === undefined ? '–' : 'never';
  return deletions.map(({ tone, text }) => (
    <div key={text} className="nowrap">
      {tone === 'quiet' ? text : <StatusBadge tone={tone}>{text}</StatusBadge>}
    </div>
  ));
}

function Disks({ row: { diskFullAtMs, hasLimit } }: { row: RetentionRow }) {
  if (diskFullAtMs !== undefined) {
    return (
      <StatusBadge tone="bad">
        full on {formatLocalDate(diskFullAtMs)}, before retention deletes any events
      </StatusBadge>
    );
  }
  return hasLimit ? 'not full before retention applies' : 'not full within a year';
}
