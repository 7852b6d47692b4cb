import { useState } from 'react';
import { ListPanel } from '../access/list-panel';
import { useRpcMutation } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import { usePages } from '../api/pages';
import { useHasPermission } from '../api/permissions';
import { formatList } from '../cluster/node-names';
import { SYSTEM_TENANT, useTenants } from '../streams/tenants';
import { ActionDialog } from '../ui/action-dialog';
import type { Column } from '../ui/data-table';
import { FormDialog } from '../ui/form-dialog';
import { StatusBadge } from '../ui/status-badge';
import { TextField } from '../ui/text-field';
import { BillingFrame } from './billing-frame';
import { DialogButton, PercentBar, RowButtons } from './components';
import { percentage } from './decimal';
import {
  formatLimit,
  holderArgs,
  holderField,
  isPrincipal,
  isRate,
  isSize,
  type Limit,
  type LimitRow,
  type Limits,
  limitArgs,
  limitRows,
  limitsFor,
  limitText,
  parseLimit,
} from './limits';
import { capitalise } from './meters';
import { BILLING } from './queries';
import { useBillingSearch } from './use-billing-search';

const key = ({ holder, limit }: LimitRow) => `${holder} ${limit.flag}`;
const usedPercent = ({ used, max }: LimitRow) => (used === undefined ? undefined : percentage(used, max));
const enforcement = ({ limit, isReached }: LimitRow) =>
  isReached ? (isRate(limit) ? 'requests throttled' : 'requests rejected') : '';
const searchTexts = (row: LimitRow) => [key(row), enforcement(row)];

const MAX_NAMED_HOLDERS = 10;

function quotaNotice(holders: readonly string[]): string {
  const names = holders
    .slice(0, MAX_NAMED_HOLDERS)
    .map((holder) => `${isPrincipal(holder) ? 'principal' : 'tenant'} ${holder}`);
  if (holders.length > names.length) names.push(`${holders.length - names.length} more`);
  const [verb, possessive] = holders.length === 1 ? ['reached', 'its'] : ['each reached', 'their'];
  return `${capitalise(formatList(names))} ${verb} a quota. Some of ${possessive} requests were throttled or rejected in the last 10 seconds.`;
}

/** Lists the quotas of tenants and principals, and shows which are being enforced. */
export function QuotasPage() {
  const {
    search: { q, sort, do: dialog, row },
    replaceSearch,
    close,
  } = useBillingSearch();
  const canManageBilling = useHasPermission('manage-billing');
  const limits = usePages(
    BILLING.listQuotas,
    (pageToken) => ({ pageToken }),
    ({ quotas, region, nextPageToken }) => ({
      rows: quotas.flatMap(limitRows).map((entry) => ({ ...entry, region })),
      next: nextPageToken,
    }),
    { all: true, refetchIntervalMs: 2000 },
  );
  const selectedRow = limits.rows.find(({ holder }) => holder === row);
  const limitedHolders = [
    ...new Set(limits.rows.filter((entry) => entry.isReached).map((entry) => entry.holder)),
  ];
  const region = limits.rows[0]?.region;
  return (
    <BillingFrame
      headerExtra={
        canManageBilling && (
          <DialogButton dialog="create" isPrimary>
            Create quota…
          </DialogButton>
        )
      }
    >
      {limitedHolders.length > 0 && (
        <p className="notice" role="status">
          {quotaNotice(limitedHolders)}
        </p>
      )}
      <ListPanel
        title="Quotas"
        itemName="limit"
        pages={limits}
        columns={canManageBilling ? COLUMNS_WITH_ACTIONS : COLUMNS}
        rowKey={key}
        searchTexts={searchTexts}
        search={{ q, sort }}
        onSearch={replaceSearch}
        emptyText="No quotas apply to the tenants or principals that you can view."
      />
      {region !== undefined && (
        <p className="muted">
          Rates, connections and stored bytes are shown for region {region}. For another region, open the
          console there.
        </p>
      )}
      {canManageBilling && dialog === 'create' && <QuotaDialog others={limits.rows} onClose={close} />}
      {canManageBilling && dialog === 'change' && selectedRow && (
        <QuotaDialog before={selectedRow} onClose={close} />
      )}
      {canManageBilling && dialog === 'delete' && row !== undefined && (
        <DeleteDialog holder={row} onClose={close} />
      )}
    </BillingFrame>
  );
}

const COLUMNS: Column<LimitRow>[] = [
  {
    id: 'holder',
    header: 'Tenant or principal',
    sortBy: ({ holder }) => holder,
    cell: ({ holder }) => holder,
  },
  { id: 'limit', header: 'Resource', sortBy: ({ limit }) => limit.flag, cell: ({ limit }) => limit.flag },
  { id: 'most', header: 'Limit', numeric: true, cell: ({ limit, max }) => formatLimit(limit, max) },
  {
    id: 'used',
    header: 'Used',
    numeric: true,
    cell: ({ limit, used }) => (used === undefined ? 'unknown' : formatLimit(limit, used)),
  },
  {
    id: 'taken',
    header: '% of limit',
    sortBy: usedPercent,
    cell: (row) => <PercentBar percentage={usedPercent(row)} isBad={row.isReached} />,
  },
  { id: 'state', header: 'Status', sortBy: enforcement, cell: (row) => <StatusCell row={row} /> },
];

const COLUMNS_WITH_ACTIONS: Column<LimitRow>[] = [
  ...COLUMNS,
  {
    id: 'actions',
    header: 'Actions',
    width: '10rem',
    cell: ({ holder }) => <RowButtons itemName="quota for" row={holder} />,
  },
];

function StatusCell({ row }: { row: LimitRow }) {
  if (row.isReached) return <StatusBadge tone="bad">{enforcement(row)}</StatusBadge>;
  if (row.used === undefined) return null;
  return row.used >= row.max ? (
    <StatusBadge tone="busy">at limit</StatusBadge>
  ) : (
    <StatusBadge tone="good">within limit</StatusBadge>
  );
}

function QuotaDialog({
  before,
  others = [],
  onClose,
}: {
  before?: LimitRow;
  others?: readonly LimitRow[];
  onClose: () => void;
}) {
  const put = useRpcMutation(BILLING.putQuota);
  const tenants = useTenants().filter((name) => name !== SYSTEM_TENANT);
  const [holder, setHolder] = useState(before?.holder ?? '');
  const [inputText, setInputText] = useState<Partial<Record<Limit['field'], string>>>({});
  const fields = limitsFor(holder).map((limit) => {
    const text = inputText[limit.field] ?? limitText(limit, before?.quota[limit.field]);
    return { limit, text, read: parseLimit(limit, text) };
  });
  const after: Limits = Object.fromEntries(
    fields.flatMap(({ limit, read }) => (typeof read === 'bigint' ? [[limit.field, read]] : [])),
  );
  const isTaken = !put.isBusy && others.some((entry) => entry.holder === holder);
  const nameProblem = isTaken ? 'This tenant or principal already has a quota. Edit it instead.' : undefined;
  const args = limitArgs(before?.quota ?? {}, after);
  const isLimited = Object.keys(after).length > 0;
  const isReady =
    holder !== '' &&
    nameProblem === undefined &&
    isLimited &&
    args.length > 0 &&
    fields.every(({ read }) => typeof read !== 'string');
  const request = { quota: { ...holderField(holder), ...after } };
  const dryRun = useDryRun(isReady ? [propose(BILLING.putQuota, request)] : []);
  return (
    <FormDialog
      title={before ? `Edit quota for ${holder}` : 'Create quota'}
      verb="Save"
      command={isReady ? ['quota', 'set', ...holderArgs(holder), ...args] : undefined}
      dryRun={dryRun}
      mutation={put}
      onSubmit={() => put.run(request, onClose)}
      onClose={onClose}
    >
      {before === undefined && (
        <TextField
          label="Tenant or principal"
          hint="A tenant name, or a principal such as service:etl."
          error={nameProblem}
          suggestions={tenants}
          isRequired
          value={holder}
          onChange={setHolder}
        />
      )}
      <p>
        Leave a field empty for no limit. A limit of 0 blocks all use. Changes take effect within a second,
        including on open connections.
      </p>
      <div className="fields">
        {fields.map(({ limit, text, read }) => (
          <TextField
            key={limit.field}
            label={capitalise(limit.flag)}
            hint={isSize(limit) ? `${limit.hint} For example, 10MiB.` : limit.hint}
            error={typeof read === 'string' ? read : undefined}
            value={text}
            onChange={(to) => setInputText({ ...inputText, [limit.field]: to })}
          />
        ))}
      </div>
      {before !== undefined && !isLimited && <p>To remove all limits, delete the quota.</p>}
    </FormDialog>
  );
}

function DeleteDialog({ holder, onClose }: { holder: string; onClose: () => void }) {
  return (
    <ActionDialog
      title={`Delete quota for ${holder}`}
      verb="Delete"
      isDestructive
      command={['quota', 'delete', ...holderArgs(holder)]}
      method={BILLING.deleteQuota}
      request={holderField(holder)}
      onClose={onClose}
    >
      <p>All limits in this quota are removed within a second.</p>
    </ActionDialog>
  );
}
