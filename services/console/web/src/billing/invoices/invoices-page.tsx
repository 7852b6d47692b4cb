import { Link } from '@tanstack/react-router';
import { useMemo } from 'react';
import { ListPanel } from '../../access/list-panel';
import { usePages } from '../../api/pages';
import { useHasPermission } from '../../api/permissions';
import { type Invoice, Invoice_Kind } from '../../gen/meridian/v1/invoice_pb';
import type { Metering, Organisation } from '../../gen/meridian/v1/terms_pb';
import { type Column, DataTable } from '../../ui/data-table';
import { Panel } from '../../ui/page';
import { Time } from '../../ui/time';
import { BillingFrame } from '../billing-frame';
import { DialogButton, MonthFilter, OrganisationFilter } from '../components';
import { formatMoney, parseDecimal } from '../decimal';
import { monthOf } from '../months';
import { BILLING, USAGE_QUERY_OPTIONS, useOrganisations, withoutPlaceholder } from '../queries';
import { RequireMetering } from '../require-metering';
import { useBillingSearch } from '../use-billing-search';
import { NumberLink } from './number-link';
import { SealDialog } from './seal-dialog';

const key = ({ number }: Invoice) => number;
const searchTexts = ({ number, organisation, displayName, month, corrects }: Invoice) => [
  number,
  organisation,
  displayName,
  month,
  corrects,
];

/** Lists sealed invoices and outstanding drafts. */
export function InvoicesPage() {
  const canManageBilling = useHasPermission('manage-billing');
  const hasRateCard = useOrganisations().rows.some(({ rateCard }) => rateCard !== '');
  return (
    <BillingFrame
      needs="ownsOrganisation"
      headerExtra={
        canManageBilling &&
        hasRateCard && (
          <DialogButton dialog="seal" isPrimary>
            Seal…
          </DialogButton>
        )
      }
    >
      <RequireMetering>
        {(metering) => <Invoices metering={metering} canManageBilling={canManageBilling} />}
      </RequireMetering>
    </BillingFrame>
  );
}

function Invoices({ metering, canManageBilling }: { metering: Metering; canManageBilling: boolean }) {
  const { search, replaceSearch, close } = useBillingSearch();
  const { organisation = '', month = '', q, sort } = search;
  const invoices = withoutPlaceholder(
    usePages(
      BILLING.listInvoices,
      (pageToken) => ({ organisation, month, pageToken }),
      ({ invoices: rows, nextPageToken }) => ({ rows, next: nextPageToken }),
      { ...USAGE_QUERY_OPTIONS, all: true },
    ),
  );
  return (
    <>
      <div className="fields">
        <MonthFilter metering={metering} emptyText="all" />
        <OrganisationFilter />
      </div>
      <ListPanel
        title="Invoices and credit notes"
        itemName="document"
        pages={invoices}
        columns={COLUMNS}
        rowKey={key}
        searchTexts={searchTexts}
        search={{ q, sort }}
        onSearch={replaceSearch}
        emptyText="No sealed invoices."
      />
      {!invoices.isLoading && <Drafts sealed={invoices.rows} />}
      {canManageBilling && search.do === 'seal' && (
        <SealDialog metering={metering} initial={search} onClose={close} />
      )}
    </>
  );
}

const COLUMNS: Column<Invoice>[] = [
  { id: 'number', header: 'Number', sortBy: key, cell: ({ number }) => <NumberLink number={number} /> },
  {
    id: 'kind',
    header: 'Type',
    cell: ({ kind, corrects, early }) =>
      kind === Invoice_Kind.CREDIT_NOTE
        ? `Credit note for ${corrects}`
        : `Invoice${early ? ', sealed early' : ''}`,
  },
  {
    id: 'organisation',
    header: 'Organisation',
    sortBy: ({ organisation }) => organisation,
    cell: ({ organisation }) => organisation,
  },
  { id: 'month', header: 'Month', sortBy: ({ month }) => month, cell: ({ month }) => month },
  {
    id: 'total',
    header: 'Total',
    numeric: true,
    sortBy: ({ total }) => parseDecimal(total),
    cell: ({ total, currency }) => formatMoney(total, currency),
  },
  {
    id: 'sealed',
    header: 'Sealed',
    sortBy: ({ sealedAtMs }) => sealedAtMs,
    cell: ({ sealedAtMs }) => <Time at={sealedAtMs} />,
  },
];

function Drafts({ sealed }: { sealed: readonly Invoice[] }) {
  const { organisation, month } = useBillingSearch().search;
  const { rows: all } = useOrganisations();
  const shownMonth = month ?? monthOf(Date.now());
  const rows = useMemo(() => {
    const billed = new Set(
      sealed.filter((entry) => entry.month === shownMonth).map((entry) => entry.organisationId),
    );
    return all.filter(
      ({ id, name, rateCard, createdAtMs }) =>
        rateCard !== '' &&
        !billed.has(id) &&
        name === (organisation ?? name) &&
        monthOf(createdAtMs) <= shownMonth,
    );
  }, [all, sealed, shownMonth, organisation]);
  const columns = useMemo<Column<Organisation>[]>(
    () => [
      {
        id: 'name',
        header: 'Draft',
        cell: ({ name }) => (
          <Link to="/billing/drafts/$name" params={{ name }} search={{ month }}>
            Draft for {name}
          </Link>
        ),
      },
      { id: 'card', header: 'Rate card', cell: ({ rateCard }) => rateCard },
    ],
    [month],
  );
  if (rows.length === 0) return null;
  return (
    <Panel title={`Draft invoices for ${shownMonth}`}>
      <DataTable label="Draft invoices" columns={columns} rows={rows} rowKey={({ name }) => name} />
    </Panel>
  );
}
