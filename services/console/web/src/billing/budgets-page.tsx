import { useState } from 'react';
import { ListPanel } from '../access/list-panel';
import { useRpcMutation } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import { usePages } from '../api/pages';
import type { BudgetStanding } from '../gen/meridian/v1/billing_pb';
import type { Budget } from '../gen/meridian/v1/terms_pb';
import { labelsText } from '../streams/settings';
import { ActionDialog } from '../ui/action-dialog';
import type { Column } from '../ui/data-table';
import { FormDialog } from '../ui/form-dialog';
import { StatusBadge } from '../ui/status-badge';
import { TextField } from '../ui/text-field';
import { BillingFrame } from './billing-frame';
import { DialogButton, LinesField, NameSelect, PercentBar, RowButtons } from './components';
import { formatMoney, parseDecimal, percentage } from './decimal';
import { DEFAULT_THRESHOLDS, labelArgs, labelsLine, parseEditedLabels, parseThresholds } from './forms';
import { BILLING, USAGE_QUERY_OPTIONS, useOrganisations } from './queries';
import { RequireMetering } from './require-metering';
import { useBillingSearch } from './use-billing-search';

type Row = BudgetStanding & { budget: Budget };

const key = ({ budget }: Row) => `${budget.organisation}/${budget.name}`;
const searchTexts = (row: Row) => [key(row), labelsLine(row.budget.labels)];
const usedPercent = ({ budget, spent }: Row) =>
  spent === '' ? undefined : percentage(parseDecimal(spent), parseDecimal(budget.amount));

/** Lists this month's budgets. Anyone who can view a budget can edit it. */
export function BudgetsPage() {
  const hasOrganisations = useOrganisations().rows.length > 0;
  return (
    <BillingFrame
      needs="ownsOrganisation"
      headerExtra={
        hasOrganisations && (
          <DialogButton dialog="create" isPrimary>
            Create budget…
          </DialogButton>
        )
      }
    >
      <RequireMetering>{() => <Budgets hasOrganisations={hasOrganisations} />}</RequireMetering>
    </BillingFrame>
  );
}

function Budgets({ hasOrganisations }: { hasOrganisations: boolean }) {
  const {
    search: { q, sort, do: dialog, row },
    replaceSearch,
    close,
  } = useBillingSearch();
  const budgets = usePages(
    BILLING.listBudgets,
    (pageToken) => ({ pageToken }),
    ({ budgets: all, nextPageToken }) => ({
      rows: all.filter((entry): entry is Row => entry.budget !== undefined),
      next: nextPageToken,
    }),
    { ...USAGE_QUERY_OPTIONS, all: true },
  );
  const selectedRow = budgets.rows.find((entry) => key(entry) === row)?.budget;
  const emptyText = hasOrganisations
    ? 'No budgets yet. A budget warns about spending but does not limit usage.'
    : 'Budgets belong to an organisation. Create an organisation first.';
  return (
    <>
      <ListPanel
        title="Budgets for this month"
        itemName="budget"
        pages={budgets}
        columns={COLUMNS}
        rowKey={key}
        searchTexts={searchTexts}
        search={{ q, sort }}
        onSearch={replaceSearch}
        emptyText={emptyText}
      />
      {dialog === 'create' && <BudgetDialog others={budgets.rows} onClose={close} />}
      {dialog === 'change' && selectedRow && <BudgetDialog before={selectedRow} onClose={close} />}
      {dialog === 'delete' && row !== undefined && <DeleteDialog row={row} onClose={close} />}
    </>
  );
}

const COLUMNS: Column<Row>[] = [
  { id: 'name', header: 'Budget', sortBy: key, cell: key },
  {
    id: 'labels',
    header: 'Tenant labels',
    cell: ({ budget }) => labelsLine(budget.labels) || 'all tenants',
  },
  {
    id: 'amount',
    header: 'Amount',
    numeric: true,
    sortBy: ({ budget }) => parseDecimal(budget.amount),
    cell: ({ budget, currency }) => formatMoney(budget.amount, currency),
  },
  {
    id: 'spent',
    header: 'Spent',
    numeric: true,
    sortBy: ({ spent }) => parseDecimal(spent),
    cell: ({ spent, currency }) => formatMoney(spent, currency),
  },
  {
    id: 'taken',
    header: '% of budget',
    sortBy: usedPercent,
    cell: (row) => <PercentBar percentage={usedPercent(row)} isBad={(usedPercent(row) ?? 0n) >= 100n} />,
  },
  {
    id: 'forecast',
    header: 'Forecast',
    numeric: true,
    sortBy: ({ forecast }) => parseDecimal(forecast),
    cell: ({ spent, forecast, currency }) =>
      spent !== '' && forecast === '' ? 'available after 1 day of metering' : formatMoney(forecast, currency),
  },
  {
    id: 'state',
    header: 'Status',
    sortBy: ({ reached }) => reached,
    cell: (row) => <StatusCell row={row} />,
  },
  {
    id: 'actions',
    header: 'Actions',
    width: '10rem',
    cell: (row) => <RowButtons itemName="budget" row={key(row)} />,
  },
];

function StatusCell({ row: { budget, spent, forecast, reached } }: { row: Row }) {
  if (spent === '') return <StatusBadge tone="unknown">no rate card</StatusBadge>;
  if (reached > 0)
    return <StatusBadge tone={reached >= 100 ? 'bad' : 'busy'}>{reached}% threshold reached</StatusBadge>;
  return parseDecimal(forecast) > parseDecimal(budget.amount) ? (
    <StatusBadge tone="busy">forecast to exceed</StatusBadge>
  ) : (
    <StatusBadge tone="good">within budget</StatusBadge>
  );
}

function BudgetDialog({
  before,
  others = [],
  onClose,
}: {
  before?: Budget;
  others?: readonly Row[];
  onClose: () => void;
}) {
  const put = useRpcMutation(BILLING.putBudget);
  const organisations = useOrganisations().rows.map((entry) => entry.name);
  const [selected, setSelected] = useState(before?.organisation);
  const [name, setName] = useState(before?.name ?? '');
  const [amount, setAmount] = useState(before?.amount ?? '');
  const [labelLines, setLabelLines] = useState(labelsText(before?.labels ?? {}));
  const [thresholdsText, setThresholdsText] = useState(
    (before?.thresholds.length ? before.thresholds : DEFAULT_THRESHOLDS).join(', '),
  );
  const organisation = selected ?? organisations[0] ?? '';
  const [labels, thresholds] = [
    parseEditedLabels(labelLines, before?.labels ?? {}),
    parseThresholds(thresholdsText),
  ];
  const isTaken = !put.isBusy && others.some((entry) => key(entry) === `${organisation}/${name}`);
  const nameProblem = isTaken ? 'A budget with this name already exists. Edit it instead.' : undefined;
  const isFilled = ![organisation, name, amount].includes('') && !isTaken;
  const budget =
    isFilled && typeof labels !== 'string' && typeof thresholds !== 'string'
      ? { organisation, name, amount, labels, thresholds }
      : undefined;
  const dryRun = useDryRun(budget === undefined ? [] : [propose(BILLING.putBudget, { budget })]);
  return (
    <FormDialog
      title={before ? `Edit budget ${organisation}/${name}` : 'Create budget'}
      verb={before ? 'Save' : 'Create'}
      command={
        budget && [
          'budget',
          'set',
          organisation,
          name,
          '--amount',
          amount,
          '--thresholds',
          budget.thresholds.join(','),
          ...labelArgs(before?.labels ?? {}, budget.labels),
        ]
      }
      dryRun={dryRun}
      mutation={put}
      onSubmit={() => put.run({ budget }, onClose)}
      onClose={onClose}
    >
      {before === undefined && (
        <div className="fields">
          <NameSelect label="Organisation" names={organisations} value={selected} onChange={setSelected} />
          <TextField
            label="Name"
            error={nameProblem}
            hasInitialFocus
            isRequired
            value={name}
            onChange={setName}
          />
        </div>
      )}
      <div className="fields">
        <TextField
          label="Amount"
          hint="Per month, in the currency of the rate card."
          isRequired
          value={amount}
          onChange={setAmount}
        />
        <TextField
          label="Alert thresholds"
          hint="Percentages of the amount. Reaching a threshold does not limit usage."
          error={typeof thresholds === 'string' ? thresholds : undefined}
          value={thresholdsText}
          onChange={setThresholdsText}
        />
      </div>
      <LinesField
        label="Tenant labels"
        hint="Count only tenants with these labels, one KEY=VALUE per line. Leave empty for all tenants."
        error={typeof labels === 'string' ? labels : undefined}
        value={labelLines}
        onChange={setLabelLines}
      />
    </FormDialog>
  );
}

function DeleteDialog({ row, onClose }: { row: string; onClose: () => void }) {
  const [organisation = '', name = ''] = row.split('/');
  return (
    <ActionDialog
      title={`Delete budget ${row}`}
      verb="Delete"
      isDestructive
      command={['budget', 'delete', organisation, name]}
      method={BILLING.deleteBudget}
      request={{ organisation, name }}
      onClose={onClose}
    >
      <p>The budget's alerts stop. Recorded spend is not affected.</p>
    </ActionDialog>
  );
}
