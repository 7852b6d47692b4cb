import { useMemo } from 'react';
import { useRpcQuery } from '../api/calls';
import type {
  GetReconciliationResponse,
  ReconciledSum,
  UsageDifference,
} from '../gen/meridian/v1/billing_pb';
import type { Metering } from '../gen/meridian/v1/terms_pb';
import { pluralise } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { EmptyState, Panel } from '../ui/page';
import { StatusBadge } from '../ui/status-badge';
import { Time } from '../ui/time';
import styles from './billing.module.css';
import { BillingFrame } from './billing-frame';
import { Loaded, MonthFilter } from './components';
import { formatExactCount, meterLabel } from './meters';
import { BILLING, USAGE_QUERY_OPTIONS } from './queries';
import { RequireMetering } from './require-metering';
import { useBillingSearch } from './use-billing-search';

const CHECK_NAMES = new Map([
  ['gateways', 'Received vs written'],
  ['regions', 'Written vs mirrored'],
  ['reports', 'Node usage reports'],
  ['invoices', 'Metered vs invoiced'],
]);

const SOURCE_NAMES = new Map([
  ['bytes that gateways counted', 'Received from clients'],
  ['bytes in the log', 'Written to disk'],
  ['bytes written', 'Written at the origin'],
  ['bytes fetched', 'Fetched by the mirror'],
  ['log', 'Metered'],
  ['invoices', 'Invoiced'],
]);

const checkName = (check: string) => CHECK_NAMES.get(check) ?? check;
const sourceName = (source: string) => SOURCE_NAMES.get(source) ?? source;

/** Formats a count with its unit. The scope of an invoice check is a meter. */
function formatSum({ check, place }: ReconciledSum, count: string): string {
  if (check === 'gateways' || check === 'regions') return formatExactCount('ingress', count);
  return formatExactCount(check === 'invoices' ? place : '', count);
}

/** Shows whether the usage counts of gateways, logs, regions and invoices agree. */
export function ReconciliationPage() {
  return (
    <BillingFrame needs="canManageBilling">
      <RequireMetering>{(metering) => <Reconciliation metering={metering} />}</RequireMetering>
    </BillingFrame>
  );
}

function Reconciliation({ metering }: { metering: Metering }) {
  const { month = '' } = useBillingSearch().search;
  const query = useRpcQuery(BILLING.getReconciliation, { month }, USAGE_QUERY_OPTIONS);
  return (
    <>
      <div className="fields">
        <MonthFilter metering={metering} />
      </div>
      <Loaded query={query}>{(results) => <ReconciliationReport result={results} />}</Loaded>
    </>
  );
}

function ReconciliationReport({
  result: { month, sums, differences },
}: {
  result: GetReconciliationResponse;
}) {
  const alarms = differences.filter(({ alarm }) => alarm).length;
  const listed = useMemo(
    () =>
      differences
        .map((entry, index) => ({ ...entry, at: index }))
        .sort((a, b) => Number(b.alarm) - Number(a.alarm)),
    [differences],
  );
  return (
    <>
      <Panel
        title="Differences"
        headerExtra={
          alarms > 0 ? (
            <StatusBadge tone="bad">
              {pluralise(listed.length, 'difference')}, {pluralise(alarms, 'needs', 'need')} attention
            </StatusBadge>
          ) : (
            <StatusBadge tone="good">
              {listed.length === 0
                ? 'No differences'
                : `${pluralise(listed.length, 'difference')}, no action needed`}
            </StatusBadge>
          )
        }
      >
        {listed.length === 0 ? (
          <EmptyState>No differences found in {month}.</EmptyState>
        ) : (
          <ul className={`stack ${styles.bare}`}>
            {listed.map((entry) => (
              <Difference key={entry.at} difference={entry} />
            ))}
          </ul>
        )}
      </Panel>
      <Panel title="Cross-checks">
        <p className="muted">
          Each row compares two independent counts of the same usage. They can differ briefly while events are
          in transit. Ingress is billed on the bytes written to disk.
        </p>
        {sums.length === 0 ? (
          <EmptyState>No usage recorded in {month}.</EmptyState>
        ) : (
          <DataTable
            label="Cross-checks"
            columns={[...SUMS, resultColumn(differences)]}
            rows={sums}
            rowKey={({ check, place, leftName }) => `${check} ${place} ${leftName}`}
          />
        )}
      </Panel>
    </>
  );
}

function Difference({ difference }: { difference: UsageDifference }) {
  const { check, region, tenant, stream, node, windowMs, message, alarm } = difference;
  const place = Object.entries({ region, tenant, stream, node })
    .filter(([, name]) => name)
    .map((pair) => pair.join(' '));
  return (
    <li>
      <p className="row">
        <strong>
          {checkName(check)}
          {place.length > 0 && ` (${place.join(', ')})`}
        </strong>
        {windowMs > 0n && <Time at={windowMs} />}
        <StatusBadge tone={alarm ? 'bad' : 'quiet'}>
          {alarm ? 'Needs attention' : 'No action needed'}
        </StatusBadge>
      </p>
      <p>{message}</p>
    </li>
  );
}

const SUMS: Column<ReconciledSum>[] = [
  { id: 'check', header: 'Check', cell: ({ check }) => checkName(check) },
  {
    id: 'place',
    header: 'Scope',
    cell: ({ check, place }) => (check === 'invoices' ? meterLabel(place) : place),
  },
  { id: 'left-name', header: 'Source A', cell: ({ leftName }) => sourceName(leftName) },
  { id: 'left', header: 'Count A', numeric: true, cell: (sum) => formatSum(sum, sum.left) },
  { id: 'right-name', header: 'Source B', cell: ({ rightName }) => sourceName(rightName) },
  { id: 'right', header: 'Count B', numeric: true, cell: (sum) => formatSum(sum, sum.right) },
];

/** Unequal counts can be a problem only if their check has reported a difference that needs attention. */
function resultColumn(differences: readonly UsageDifference[]): Column<ReconciledSum> {
  return {
    id: 'same',
    header: 'Result',
    cell: ({ check, left, right }) => {
      if (left === right) return <StatusBadge tone="good">equal</StatusBadge>;
      return differences.some((entry) => entry.alarm && entry.check === check) ? (
        <StatusBadge tone="bad">differs, see Differences above</StatusBadge>
      ) : (
        <StatusBadge tone="quiet">differs, no action needed</StatusBadge>
      );
    },
  };
}
