import { useMemo } from 'react';
import { ListPanel } from '../access/list-panel';
import { useRpcQuery } from '../api/calls';
import { usePages } from '../api/pages';
import type { RegionWatermark, UsageAdjustment, UsageRow } from '../gen/meridian/v1/billing_pb';
import type { Metering } from '../gen/meridian/v1/terms_pb';
import { useTenants } from '../streams/tenants';
import { formatDuration } from '../text/format';
import { ChoiceField } from '../ui/choice-field';
import { type Column, DataTable } from '../ui/data-table';
import { DescriptionList } from '../ui/description-list';
import { Panel } from '../ui/page';
import { StatusBadge } from '../ui/status-badge';
import { TextField } from '../ui/text-field';
import { Time } from '../ui/time';
import { useDebouncedInput } from '../ui/use-debounced-input';
import { BillingFrame } from './billing-frame';
import {
  Checkbox,
  Loaded,
  MonthFilter,
  NameSelect,
  OptionalName,
  OrganisationFilter,
  Quantity,
} from './components';
import { DayChart, type DayValue } from './day-chart';
import { capitalise, formatQuantity, METERS, meterLabel, parseCount } from './meters';
import { monthBounds } from './months';
import { BILLING, PAGE_SIZE, USAGE_QUERY_OPTIONS, withoutPlaceholder } from './queries';
import { RequireMetering } from './require-metering';
import { DIMENSIONS, dimensionsOf } from './search';
import { useBillingSearch } from './use-billing-search';

/** The usage filters. An empty string matches everything. */
type Filters = Record<'month' | 'organisation' | 'tenant' | 'stream' | 'region', string>;

/** Shows a month's usage and its breakdown. */
export function UsagePage() {
  return (
    <BillingFrame>
      <RequireMetering>
        {(metering, regions) => <Usage metering={metering} regions={regions} />}
      </RequireMetering>
    </BillingFrame>
  );
}

function Usage({ metering, regions }: { metering: Metering; regions: readonly RegionWatermark[] }) {
  const { search, pushSearch, replaceSearch } = useBillingSearch();
  const { month = '', organisation = '', tenant = '', stream = '', region = '' } = search;
  const requested = { month, organisation, tenant, stream, region };
  const whole = useRpcQuery(BILLING.getUsage, requested, USAGE_QUERY_OPTIONS);
  const [inputText, setInputText] = useDebouncedInput(stream, (to) =>
    replaceSearch({ stream: to || undefined }),
  );
  const [typedTenant, setTypedTenant] = useDebouncedInput(tenant, (to) =>
    replaceSearch({ tenant: to || undefined }),
  );
  const tenants = useTenants();
  return (
    <>
      <div className="fields">
        <MonthFilter metering={metering} />
        <OrganisationFilter />
        <TextField
          label="Tenant"
          placeholder="all"
          suggestions={tenants}
          value={typedTenant}
          onChange={setTypedTenant}
        />
        <TextField label="Stream" placeholder="all" value={inputText} onChange={setInputText} />
        <NameSelect
          label="Region"
          emptyText="all"
          names={regions.map((entry) => entry.region)}
          value={search.region}
          onChange={(to) => pushSearch({ region: to })}
        />
      </div>
      <Loaded query={whole}>
        {({ month: shownMonth, rows: [all], sealedThroughMs, adjustments }) => (
          <>
            <Panel
              title={`Usage in ${shownMonth}`}
              headerExtra={<SealStatus month={shownMonth} throughMs={sealedThroughMs} />}
            >
              <DescriptionList
                rows={METERS.map((meter) => [
                  meterLabel(meter),
                  <Quantity key={meter} meter={meter} counted={all?.counted[meter]} />,
                ])}
              />
              {stream === '' ? (
                <DailyUsage requested={requested} />
              ) : (
                <p className="muted">
                  Daily usage is not available for a single stream. Stream usage is recorded per month.
                </p>
              )}
            </Panel>
            <Rows requested={requested} />
            {adjustments.length > 0 && <Adjustments adjustments={adjustments} />}
          </>
        )}
      </Loaded>
      <Panel title="Metering status">
        <DescriptionList
          rows={[
            ['Metered since', <Time key="since" at={metering.sinceMs} />],
            ['Metering window', formatDuration(metering.windowMs)],
            ...regions.map(
              ({ region: name, throughMs }) =>
                [
                  `Usage in ${name} is final up to`,
                  throughMs === 0n ? 'no final usage yet' : <Time key={name} at={throughMs} />,
                ] as const,
            ),
          ]}
        />
      </Panel>
    </>
  );
}

function SealStatus({ month, throughMs }: { month: string; throughMs: bigint }) {
  if (throughMs >= monthBounds(month)[1]) return <StatusBadge tone="good">Usage is final</StatusBadge>;
  return (
    <StatusBadge tone="busy">
      {throughMs === 0n ? (
        'No usage is final yet'
      ) : (
        <>
          Usage is final up to <Time at={throughMs} />; later usage may still increase
        </>
      )}
    </StatusBadge>
  );
}

function DailyUsage({ requested }: { requested: Filters }) {
  const {
    search: { meter = 'ingress' },
    replaceSearch,
  } = useBillingSearch();
  const days = useRpcQuery(BILLING.getUsage, { ...requested, by: ['day'] }, USAGE_QUERY_OPTIONS);
  const valueOfDay = ({ keys: [day = ''], counted }: UsageRow): [string, DayValue] => {
    const size = parseCount(counted[meter]);
    return [day, { size, text: formatQuantity(meter, size) }];
  };
  return (
    <>
      <div className="fields">
        <ChoiceField
          label="Chart metric"
          value={meter}
          choices={METERS.map((entry) => [entry, meterLabel(entry).toLowerCase()])}
          onChange={(to) => replaceSearch({ meter: to })}
        />
      </div>
      <Loaded query={days}>
        {({ month, rows }) => (
          <DayChart label={meterLabel(meter)} month={month} values={new Map(rows.map(valueOfDay))} />
        )}
      </Loaded>
    </>
  );
}

const rowKey = ({ keys }: UsageRow) => JSON.stringify(keys);
const searchTexts = ({ keys }: UsageRow) => keys;

function Rows({ requested }: { requested: Filters }) {
  const {
    search: { split, q, sort },
    replaceSearch,
  } = useBillingSearch();
  const by = useMemo(() => dimensionsOf(split), [split]);
  const pages = usePages(
    BILLING.getUsage,
    (pageToken) => ({ ...requested, by, pageSize: PAGE_SIZE, pageToken }),
    ({ rows, nextPageToken }) => ({ rows, next: nextPageToken }),
    { ...USAGE_QUERY_OPTIONS, all: true },
  );
  const columns = useMemo(
    () => [
      ...by.map(
        (id, index): Column<UsageRow> => ({
          id,
          header: capitalise(id),
          sortBy: ({ keys }) => keys[index],
          cell: ({ keys }) => <OptionalName name={keys[index]} />,
        }),
      ),
      ...METERS.map(
        (id): Column<UsageRow> => ({
          id,
          header: meterLabel(id),
          numeric: true,
          sortBy: ({ counted }) => parseCount(counted[id]),
          cell: ({ counted }) => <Quantity meter={id} counted={counted[id]} />,
        }),
      ),
    ],
    [by],
  );
  return (
    <>
      <fieldset className="row">
        <legend>Group by</legend>
        {DIMENSIONS.map((entry) => (
          <Checkbox
            key={entry}
            isOn={by.includes(entry)}
            onChange={(isOn) =>
              replaceSearch({
                split: (isOn ? [...by, entry] : by.filter((other) => other !== entry)).join(',') || undefined,
              })
            }
          >
            {entry}
          </Checkbox>
        ))}
      </fieldset>
      <ListPanel
        title={`By ${by.join(', ')}`}
        itemName="row"
        pages={withoutPlaceholder(pages)}
        columns={columns}
        rowKey={rowKey}
        searchTexts={searchTexts}
        search={{ q, sort }}
        onSearch={replaceSearch}
        emptyText="No usage for the tenants that you can view."
      />
    </>
  );
}

type IndexedAdjustment = UsageAdjustment & { at: number };

const ADJUSTMENTS: Column<IndexedAdjustment>[] = [
  { id: 'window', header: 'Window', cell: ({ windowMs }) => <Time at={windowMs} /> },
  { id: 'booked', header: 'Recorded', cell: ({ bookedMs }) => <Time at={bookedMs} /> },
  { id: 'tenant', header: 'Tenant', cell: ({ tenant }) => tenant },
  { id: 'region', header: 'Region', cell: ({ region }) => region },
  { id: 'meter', header: 'Meter', cell: ({ meter }) => meter },
  {
    id: 'counted',
    header: 'Quantity',
    numeric: true,
    cell: ({ meter, counted }) => <Quantity meter={meter} counted={counted} />,
  },
  { id: 'reason', header: 'Reason', cell: ({ reason }) => reason },
];

function Adjustments({ adjustments }: { adjustments: readonly UsageAdjustment[] }) {
  const rows = useMemo(() => adjustments.map((entry, index) => ({ ...entry, at: index })), [adjustments]);
  return (
    <Panel title="Adjustments">
      <p className="muted">
        Usage that arrived after its metering window was finalised (latest 100 entries). The totals above
        include it.
      </p>
      <DataTable
        label="List of adjustments"
        columns={ADJUSTMENTS}
        rows={rows}
        rowKey={({ at }) => String(at)}
      />
    </Panel>
  );
}
