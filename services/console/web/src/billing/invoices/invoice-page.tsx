// The page for an invoice, a credit note or a draft.

import { Link, useParams } from '@tanstack/react-router';
import { useMemo } from 'react';
import { useRpcMutation, useRpcQuery } from '../../api/calls';
import { useHasPermission } from '../../api/permissions';
import { GetInvoiceRequest_Format as Format } from '../../gen/meridian/v1/billing_pb';
import { type Invoice, Invoice_Kind, type InvoiceLine } from '../../gen/meridian/v1/invoice_pb';
import { downloadFile } from '../../streams/events/download';
import { type Column, DataTable } from '../../ui/data-table';
import { DescriptionList } from '../../ui/description-list';
import { ErrorAlert } from '../../ui/error-alert';
import { EmptyState, Panel } from '../../ui/page';
import { StatusBadge } from '../../ui/status-badge';
import { Time } from '../../ui/time';
import styles from '../billing.module.css';
import { BillingFrame } from '../billing-frame';
import { DialogButton, Loaded, NameSelect, OptionalName, PercentBar } from '../components';
import { formatMoney, groupDigits, parseDecimal, percentage, sum } from '../decimal';
import { capitalise } from '../meters';
import { BILLING, USAGE_QUERY_OPTIONS, useMetering } from '../queries';
import { useBillingSearch } from '../use-billing-search';
import { CreditDialog } from './credit-dialog';
import { FramesDialog } from './frames-dialog';
import { NumberLink } from './number-link';
import { SealDialog } from './seal-dialog';
import { type LabelShare, labelKeys, sharesBy } from './shares';
import { VerificationPanel } from './verification-panel';

type InvoiceRef = { number: string } | { organisation: string; month: string };

const FORMATS = [
  ['PDF', Format.PDF],
  ['CSV', Format.CSV],
  ['FOCUS', Format.FOCUS],
  ['HTML', Format.HTML],
] as const;

export function InvoicePage() {
  const { number } = useParams({ from: '/billing/invoices/$number' });
  return <Document key={number} title={number} invoiceRef={{ number }} />;
}

/** Shows an organisation's draft for a month. Once the month is sealed, the same URL shows the invoice. */
export function DraftPage() {
  const { name } = useParams({ from: '/billing/drafts/$name' });
  const { month = '' } = useBillingSearch().search;
  return (
    <Document
      key={`${name} ${month}`}
      title={`Draft for ${name}`}
      invoiceRef={{ organisation: name, month }}
    />
  );
}

function Document({ title, invoiceRef }: { title: string; invoiceRef: InvoiceRef }) {
  const { search, pushSearch, close } = useBillingSearch();
  const canManageBilling = useHasPermission('manage-billing');
  const metering = useMetering().data?.metering;
  const query = useRpcQuery(
    BILLING.getInvoice,
    { invoice: invoiceRef },
    'number' in invoiceRef ? { timeoutMs: USAGE_QUERY_OPTIONS.timeoutMs } : USAGE_QUERY_OPTIONS,
  );
  const invoice = query.data?.invoice;
  const isDraft = invoice?.number === '';
  const isNote = invoice?.kind === Invoice_Kind.CREDIT_NOTE;
  const canCredit = canManageBilling && invoice !== undefined && !isDraft && !isNote;
  const line = invoice?.lines.find(({ number }) => number === search.line);
  return (
    <BillingFrame
      title={invoice?.number ? `${isNote ? 'Credit note' : 'Invoice'} ${invoice.number}` : title}
      needs="ownsOrganisation"
      headerExtra={
        canCredit ? (
          <DialogButton dialog="credit">Create credit note…</DialogButton>
        ) : (
          canManageBilling &&
          isDraft && (
            <DialogButton dialog="seal" isPrimary>
              Seal…
            </DialogButton>
          )
        )
      }
    >
      <Loaded query={query}>
        {({ creditNotes }) =>
          invoice && (
            <>
              <InvoiceSummary invoice={invoice} notes={creditNotes} invoiceRef={invoiceRef} />
              <Lines invoice={invoice} />
              {invoice.tenants.length > 0 && <CostBreakdown invoice={invoice} />}
              {!isDraft && <VerificationPanel invoice={invoice} />}
            </>
          )
        }
      </Loaded>
      {invoice && line && (
        <FramesDialog invoice={invoice} line={line} onClose={() => pushSearch({ line: undefined })} />
      )}
      {canCredit && search.do === 'credit' && <CreditDialog invoice={invoice} onClose={close} />}
      {canManageBilling && invoice && metering && search.do === 'seal' && (
        <SealDialog metering={metering} initial={invoice} onClose={close} />
      )}
    </BillingFrame>
  );
}

function InvoiceSummary({
  invoice,
  notes,
  invoiceRef,
}: {
  invoice: Invoice;
  notes: readonly Invoice[];
  invoiceRef: InvoiceRef;
}) {
  const {
    number,
    organisation,
    displayName,
    issuer,
    month,
    total,
    currency,
    rateCard,
    rateCardVersion,
    sealedAtMs,
    early,
    corrects,
    reason,
  } = invoice;
  const fetchFile = useRpcMutation(BILLING.getInvoice, { timeoutMs: USAGE_QUERY_OPTIONS.timeoutMs });
  const download = (format: Format) =>
    fetchFile.run({ invoice: invoiceRef, format }, ({ fileName, file }) => downloadFile(fileName, file));
  return (
    <Panel
      title={`${displayName || organisation}, ${month}`}
      headerExtra={
        number === '' ? (
          <StatusBadge tone="busy">Draft: updated as usage accrues</StatusBadge>
        ) : (
          <StatusBadge tone="good">
            {early ? 'Sealed early: later usage goes on the next invoice' : 'Sealed (finalised)'}
          </StatusBadge>
        )
      }
    >
      <DescriptionList
        rows={[
          ['Total', <strong key="total">{formatMoney(total, currency)}</strong>],
          ['Issuer', issuer],
          ['Organisation', organisation],
          [
            'Rate card',
            rateCard !== '' && (
              <Link
                key="card"
                to="/billing/cards/$name"
                params={{ name: rateCard }}
                search={{ version: Number(rateCardVersion) }}
              >
                {rateCard}, version {String(rateCardVersion)}
              </Link>
            ),
          ],
          ['Sealed at', sealedAtMs > 0n && <Time key="sealed" at={sealedAtMs} />],
          ['Original invoice', corrects !== '' && <NumberLink key="corrects" number={corrects} />],
          ['Reason', reason],
          [
            'Credit notes',
            notes.length > 0 &&
              notes.map((note) => (
                <p key={note.number}>
                  <NumberLink number={note.number} />: {formatMoney(note.total, currency)}
                </p>
              )),
          ],
          [
            'Total after credits',
            notes.length > 0 && formatMoney(sum([total, ...notes.map((note) => note.total)]), currency),
          ],
        ]}
      />
      <div className="row">
        Download as
        {FORMATS.map(([text, format]) => (
          <button
            key={text}
            type="button"
            className="small"
            aria-label={`Download as ${text}`}
            onClick={() => download(format)}
          >
            {text}
          </button>
        ))}
      </div>
      <ErrorAlert apiError={fetchFile.apiError} />
    </Panel>
  );
}

function Lines({ invoice: { lines, currency, kind } }: { invoice: Invoice }) {
  const { pushSearch } = useBillingSearch();
  const columns: Column<InvoiceLine>[] = [
    { id: 'number', header: 'Line', width: '3rem', cell: ({ number }) => number },
    {
      id: 'what',
      header: 'Description',
      cell: ({ description, steps }) => (
        <>
          {description}
          {steps.length > 0 && (
            <ol className={`muted ${styles.bare}`}>
              {steps.map((step, index) => (
                // biome-ignore lint/suspicious/noArrayIndexKey: steps have no identity but their index
                <li key={index}>{step}</li>
              ))}
            </ol>
          )}
        </>
      ),
    },
    {
      id: 'days',
      header: 'Period',
      cell: ({ firstDay, lastDay }) =>
        firstDay !== '' && (
          <span className="nowrap">
            {firstDay} to {lastDay}
          </span>
        ),
    },
    {
      id: 'quantity',
      header: 'Quantity',
      numeric: true,
      cell: ({ quantity: formatQuantity, unit }) => `${groupDigits(formatQuantity)} ${unit}`,
    },
    { id: 'amount', header: 'Amount', numeric: true, cell: ({ amount }) => formatMoney(amount, currency) },
    {
      id: 'frames',
      header: 'Source',
      cell: ({ number, meter }) =>
        meter !== '' &&
        kind !== Invoice_Kind.CREDIT_NOTE && (
          <button
            type="button"
            className="small"
            aria-label={`Usage frames for line ${number}`}
            onClick={() => pushSearch({ line: number })}
          >
            Usage frames
          </button>
        ),
    },
  ];
  return (
    <Panel title="Line items">
      {lines.length === 0 ? (
        <EmptyState>No billable usage.</EmptyState>
      ) : (
        <DataTable
          label="Line items"
          columns={columns}
          rows={lines}
          rowKey={({ number }) => String(number)}
        />
      )}
    </Panel>
  );
}

function CostBreakdown({ invoice }: { invoice: Invoice }) {
  const {
    search: { split = 'project' },
    replaceSearch,
  } = useBillingSearch();
  const rows = useMemo(() => sharesBy(invoice, split), [invoice, split]);
  const columns: Column<LabelShare>[] = [
    { id: 'value', header: capitalise(split), cell: ({ value }) => <OptionalName name={value} /> },
    { id: 'tenants', header: 'Tenants', cell: ({ tenants }) => tenants.join(', ') },
    {
      id: 'amount',
      header: 'Amount',
      numeric: true,
      cell: ({ amount }) => formatMoney(amount, invoice.currency),
    },
    {
      id: 'share',
      header: '% of total',
      width: '12rem',
      cell: ({ amount }) => (
        <PercentBar percentage={percentage(parseDecimal(amount), parseDecimal(invoice.total))} />
      ),
    },
  ];
  return (
    <Panel title={`Cost by ${split}`}>
      <div className="fields">
        <NameSelect
          label="Group by tenant label"
          names={labelKeys(invoice)}
          value={split}
          onChange={(to) => replaceSearch({ split: to })}
        />
      </div>
      <DataTable label="Cost breakdown" columns={columns} rows={rows} rowKey={({ value }) => `=${value}`} />
    </Panel>
  );
}
