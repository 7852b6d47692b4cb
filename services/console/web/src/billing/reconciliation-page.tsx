import { useMemo } from 'react';
import { useRead } from '../api/calls';
import type {
  GetReconciliationResponse,
  ReconciledSum,
  UsageDifference,
} from '../gen/meridian/v1/billing_pb';
import type { Metering } from '../gen/meridian/v1/terms_pb';
import { counted } from '../text/human';
import { type Column, DataTable } from '../ui/data-table';
import { Empty, Panel } from '../ui/page';
import { State } from '../ui/state';
import { Time } from '../ui/time';
import styles from './billing.module.css';
import { BillingFrame } from './billing-frame';
import { grouped } from './decimal';
import { Metered } from './metered';
import { Loaded, MonthFilter } from './parts';
import { BILLING, GROWING } from './reads';
import { useAddress } from './use-address';

/** Whether gateways, logs, regions and invoices agree. */
export function ReconciliationPage() {
  return (
    <BillingFrame needs="bills">
      <Metered>{(metering) => <Reconciliation metering={metering} />}</Metered>
    </BillingFrame>
  );
}

function Reconciliation({ metering }: { metering: Metering }) {
  const { month = '' } = useAddress().search;
  const reading = useRead(BILLING.getReconciliation, { month }, GROWING);
  return (
    <>
      <div className="fields">
        <MonthFilter metering={metering} />
      </div>
      <Loaded reading={reading}>{(found) => <Found found={found} />}</Loaded>
    </>
  );
}

function Found({ found: { month, sums, differences } }: { found: GetReconciliationResponse }) {
  const alarms = differences.filter(({ alarm }) => alarm).length;
  const listed = useMemo(
    () => differences.map((one, at) => ({ ...one, at })).sort((a, b) => Number(b.alarm) - Number(a.alarm)),
    [differences],
  );
  return (
    <>
      <Panel
        title="Differences"
        beside={
          alarms > 0 ? (
            <State tone="bad">{counted(alarms, 'alarm')}</State>
          ) : (
            <State tone="good">No alarm</State>
          )
        }
      >
        {listed.length === 0 ? (
          <Empty>None was found in {month}.</Empty>
        ) : (
          <ul className={`stack ${styles.bare}`}>
            {listed.map((one) => (
              <Difference key={one.at} difference={one} />
            ))}
          </ul>
        )}
      </Panel>
      <Panel title="Two counts of the same">
        <p className="fine">
          Bills follow the log. The two sides are read at other moments, so they differ while events flow.
        </p>
        {sums.length === 0 ? (
          <Empty>Nothing was counted in {month}.</Empty>
        ) : (
          <DataTable
            label="List of sums"
            columns={SUMS}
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
  const place = Object.entries({ check, region, tenant, stream, node })
    .filter(([, name]) => name)
    .map((pair) => pair.join(' '));
  return (
    <li>
      <p className="row">
        <State tone={alarm ? 'bad' : 'quiet'}>{alarm ? 'Alarm' : 'Known cause'}</State>
        <span className="fine">
          {place.join(', ')} {windowMs > 0n && <Time at={windowMs} />}
        </span>
      </p>
      <p>{message}</p>
    </li>
  );
}

const SUMS: Column<ReconciledSum>[] = [
  { id: 'check', header: 'Check', cell: ({ check }) => check },
  { id: 'place', header: 'Of', cell: ({ place }) => place },
  { id: 'left-name', header: 'One side', cell: ({ leftName }) => leftName },
  { id: 'left', header: 'Says', numeric: true, cell: ({ left }) => grouped(left) },
  { id: 'right-name', header: 'The other', cell: ({ rightName }) => rightName },
  { id: 'right', header: 'Says', numeric: true, cell: ({ right }) => grouped(right) },
  {
    id: 'same',
    header: 'They are',
    cell: ({ left, right }) =>
      left === right ? <State tone="good">the same</State> : <State tone="quiet">apart</State>,
  },
];
