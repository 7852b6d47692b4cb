import { useMemo } from 'react';
import { ListPanel } from '../access/list-panel';
import { useRpcQuery } from '../api/calls';
import { usePages } from '../api/pages';
import type { CostRow, GetCostResponse } from '../gen/meridian/v1/billing_pb';
import type { Metering } from '../gen/meridian/v1/terms_pb';
import { ChoiceField } from '../ui/choice-field';
import type { Column } from '../ui/data-table';
import { DescriptionList } from '../ui/description-list';
import { EmptyState, Panel } from '../ui/page';
import { StatusBadge } from '../ui/status-badge';
import { BillingFrame } from './billing-frame';
import {
  ExclusionList,
  Loaded,
  MonthFilter,
  OptionalName,
  OrganisationFilter,
  PercentBar,
} from './components';
import { DayChart } from './day-chart';
import { formatMoney, parseDecimal, percentage } from './decimal';
import { capitalise, METERS } from './meters';
import { monthBounds, projectMonthEnd } from './months';
import { BILLING, PAGE_SIZE, USAGE_QUERY_OPTIONS, useOrganisations, withoutPlaceholder } from './queries';
import { RequireMetering } from './require-metering';
import { DIMENSIONS } from './search';
import { useBillingSearch } from './use-billing-search';

type Filters = Record<'month' | 'organisation', string>;

/** Distinguishes a label key from a dimension with the same name. */
const LABEL_PREFIX = 'label:';
const nameOf = (by: string) =>
  by.startsWith(LABEL_PREFIX) ? `${by.slice(LABEL_PREFIX.length)} (label)` : by;

/** Shows a month's costs and their breakdown. */
export function SpendPage() {
  return (
    <BillingFrame needs="ownsOrganisation">
      <RequireMetering>{(metering) => <Spend metering={metering} />}</RequireMetering>
    </BillingFrame>
  );
}

function Spend({ metering }: { metering: Metering }) {
  const {
    search: { month = '', organisation = '', split = 'organisation' },
    pushSearch,
  } = useBillingSearch();
  const requested = { month, organisation };
  const days = useRpcQuery(
    BILLING.getCost,
    { ...requested, by: 'day', pageSize: PAGE_SIZE },
    USAGE_QUERY_OPTIONS,
  );
  const keys = useOrganisations()
    .rows.filter(({ name }) => organisation === '' || name === organisation)
    .flatMap((entry) => [entry, ...entry.tenants])
    .flatMap(({ labels }) => Object.keys(labels));
  const splits = new Set([
    ...DIMENSIONS,
    'meter',
    'day',
    ...['project', ...keys].sort().map((key) => LABEL_PREFIX + key),
    split,
  ]);
  return (
    <>
      <div className="fields">
        <MonthFilter metering={metering} />
        <OrganisationFilter />
        <ChoiceField
          label="Group by"
          value={split}
          choices={[...splits].map((entry) => [entry, nameOf(entry)])}
          onChange={(to) => pushSearch({ split: to })}
        />
      </div>
      <Loaded query={days}>
        {(cost) => (
          <>
            <ExclusionList lines={cost.leftOut} />
            <Totals requested={requested} days={cost} metering={metering} />
            <Rows requested={requested} by={split} totals={cost.totals} />
          </>
        )}
      </Loaded>
    </>
  );
}

function Totals({
  requested,
  days,
  metering,
}: {
  requested: Filters;
  days: GetCostResponse;
  metering: Metering;
}) {
  const { month, totals, sealed, rows } = days;
  const isRunning = !sealed && Date.now() < monthBounds(month)[1];
  const meters = useRpcQuery(
    BILLING.getCost,
    { ...requested, by: 'meter' },
    { ...USAGE_QUERY_OPTIONS, enabled: isRunning },
  );
  const forecast = (currency: string) => {
    if (!isRunning || meters.data === undefined) return undefined;
    const used = meters.data.rows.filter(
      (row) => row.currency === currency && METERS.some((meter) => meter === row.key),
    );
    if (used.length === 0) return undefined;
    const amount = projectMonthEnd(
      used.map((row) => row.amount),
      month,
      Number(metering.sinceMs),
      meters.at,
    );
    if (amount === undefined)
      return <span className="muted">available after 1 day of metering this month</span>;
    return (
      <>
        {formatMoney(amount, currency)}{' '}
        <span className="muted">linear projection, excluding tiers, minimums and credits</span>
      </>
    );
  };
  if (Object.keys(totals).length === 0) {
    return (
      <EmptyState>
        No costs in {month}. Costs appear once an organisation has a rate card and usage.
      </EmptyState>
    );
  }
  return Object.entries(totals)
    .sort()
    .map(([currency, total]) => (
      <Panel
        key={currency}
        title={`Spend in ${month} (${currency})`}
        headerExtra={
          sealed ? (
            <StatusBadge tone="good">Fully invoiced</StatusBadge>
          ) : (
            <StatusBadge tone="busy">Includes draft invoices, which may change</StatusBadge>
          )
        }
      >
        <DescriptionList
          rows={[
            ['Total', <strong key="total">{formatMoney(total, currency)}</strong>],
            ['Month-end usage forecast', forecast(currency)],
          ]}
        />
        <DayChart
          label="Cost"
          month={month}
          values={
            new Map(
              rows
                .filter((row) => row.currency === currency && row.key !== '')
                .map(({ key, amount }) => [
                  key,
                  { size: parseDecimal(amount), text: formatMoney(amount, currency) },
                ]),
            )
          }
        />
      </Panel>
    ));
}

const rowKey = ({ key, currency }: CostRow) => `${currency} ${key}`;
const searchTexts = ({ key, currency }: CostRow) => [key, currency];

function Rows({
  requested,
  by,
  totals,
}: {
  requested: Filters;
  by: string;
  totals: GetCostResponse['totals'];
}) {
  const {
    search: { q, sort },
    replaceSearch,
  } = useBillingSearch();
  const pages = usePages(
    BILLING.getCost,
    (pageToken) => ({ ...requested, by, pageSize: PAGE_SIZE, pageToken }),
    ({ rows, nextPageToken }) => ({ rows, next: nextPageToken }),
    { ...USAGE_QUERY_OPTIONS, all: true },
  );
  const columns = useMemo<Column<CostRow>[]>(
    () => [
      {
        id: 'key',
        header: capitalise(nameOf(by)),
        sortBy: ({ key }) => key,
        cell: ({ key }) => <OptionalName name={key} />,
      },
      {
        id: 'amount',
        header: 'Amount',
        numeric: true,
        sortBy: ({ amount }) => parseDecimal(amount),
        cell: ({ amount, currency }) => formatMoney(amount, currency),
      },
      {
        id: 'share',
        header: '% of total',
        width: '12rem',
        cell: ({ amount, currency }) => (
          <PercentBar percentage={percentage(parseDecimal(amount), parseDecimal(totals[currency] ?? ''))} />
        ),
      },
    ],
    [by, totals],
  );
  return (
    <ListPanel
      title={`By ${nameOf(by)}`}
      itemName="row"
      pages={withoutPlaceholder(pages)}
      columns={columns}
      rowKey={rowKey}
      searchTexts={searchTexts}
      search={{ q, sort }}
      onSearch={replaceSearch}
      emptyText="No costs."
    />
  );
}
