import type { RegionTier, TieringStatus } from '../gen/meridian/v1/streams_pb';
import { formatBytes } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { DescriptionList } from '../ui/description-list';
import { Panel } from '../ui/page';
import { Time } from '../ui/time';
import type { StreamRef } from './events/subscription';
import { useRetentionRows } from './retention-status/use-retention-rows';
import type { Labels } from './settings';
import { describeLocalRetention, describeTier } from './tiering';

interface TierRow extends RegionTier {
  state: string;
  /** Unknown if the region does not respond. */
  localBytes: bigint | undefined;
}

const COLUMNS: Column<TierRow>[] = [
  { id: 'region', header: 'Region', cell: ({ region }) => region },
  { id: 'state', header: 'State', cell: ({ state }) => state },
  {
    id: 'local',
    header: 'Local size',
    numeric: true,
    cell: ({ localBytes }) => (localBytes === undefined ? '–' : formatBytes(localBytes)),
  },
  { id: 'tiered', header: 'Tiered size', numeric: true, cell: ({ bytes }) => formatBytes(bytes) },
  {
    id: 'newest',
    header: 'Newest uploaded event',
    cell: ({ newestMs }) => (newestMs === undefined ? '–' : <Time at={newestMs} />),
  },
];

interface TieringPanelProps {
  source: StreamRef;
  status: TieringStatus;
  labels: Labels;
}

/** Shows a stream's local retention, and its local and tiered size in each region. */
export function TieringPanel({ source, status, labels }: TieringPanelProps) {
  const sizes = useRetentionRows(source);
  const rows = status.regions.map((tier) => ({
    ...tier,
    state: describeTier(tier, status.enabled),
    localBytes: sizes.find(({ region }) => region === tier.region)?.localBytes,
  }));
  return (
    <Panel title="Tiered storage">
      <DescriptionList rows={[['Local retention', describeLocalRetention(labels)]]} />
      <DataTable
        label="Tiered storage by region"
        columns={COLUMNS}
        rows={rows}
        rowKey={({ region }) => region}
      />
      {status.warnings.map((warning) => (
        <p key={warning} className="wrong">
          Warning: {warning}.
        </p>
      ))}
      <p className="muted">An uploaded event counts in both sizes until it leaves the disks.</p>
    </Panel>
  );
}
