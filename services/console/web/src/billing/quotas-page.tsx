import { useState } from 'react';
import { ListPanel } from '../access/list-panel';
import { principalError } from '../access/roles';
import { useAct } from '../api/calls';
import { usePages } from '../api/pages';
import { useMay } from '../api/permissions';
import { nameError } from '../streams/settings';
import { SYSTEM, useTenants } from '../streams/tenants';
import { ActionDialog } from '../ui/action-dialog';
import type { Column } from '../ui/data-table';
import { State } from '../ui/state';
import { TextField } from '../ui/text-field';
import { BillingFrame } from './billing-frame';
import { perCent } from './decimal';
import {
  holderWords,
  isPrincipal,
  isRate,
  isSize,
  type Limit,
  type LimitRow,
  type Limits,
  limitRows,
  limitsFor,
  limitText,
  limitWords,
  readLimit,
  shown,
  whose,
} from './limits';
import { heading } from './meters';
import { Opens, RowButtons, Share } from './parts';
import { BILLING, useMetering } from './reads';
import { useAddress } from './use-address';

const key = ({ holder, limit }: LimitRow) => `${holder} ${limit.word}`;
const taken = ({ used, most }: LimitRow) => (used === undefined ? undefined : perCent(used, most));
const verdict = ({ limit, isReached }: LimitRow) => (isReached ? (isRate(limit) ? 'slowed' : 'refused') : '');
const texts = (row: LimitRow) => [key(row), verdict(row)];

/** How much tenants and principals may use, and who is held back. */
export function QuotasPage() {
  const {
    search: { q, sort, do: dialog, row },
    amend,
    close,
  } = useAddress();
  const bills = useMay('manage-billing');
  const limits = usePages(
    BILLING.listQuotas,
    (pageToken) => ({ pageToken }),
    ({ quotas, region, nextPageToken }) => ({
      rows: quotas.flatMap(limitRows).map((one) => ({ ...one, region })),
      next: nextPageToken,
    }),
    { all: true, every: 2000 },
  );
  const named = limits.rows.find(({ holder }) => holder === row);
  const held = [...new Set(limits.rows.filter((one) => one.isReached).map((one) => one.holder))];
  const region = limits.rows[0]?.region;
  return (
    <BillingFrame
      beside={
        bills && (
          <Opens dialog="create" isPrimary>
            New quota…
          </Opens>
        )
      }
    >
      {held.length > 0 && (
        <p className="old" role="status">
          Held back in the last ten seconds: {held.slice(0, 10).join(', ')}
          {held.length > 10 && ` and ${held.length - 10} more`}.
        </p>
      )}
      <ListPanel
        title="Quotas"
        thing="limit"
        pages={limits}
        columns={bills ? MANAGED : COLUMNS}
        rowKey={key}
        texts={texts}
        search={{ q, sort }}
        onSearch={amend}
        none="Nothing that you may see is limited."
      />
      {region !== undefined && (
        <p className="fine">
          Rates, connections and what is stored are those of region {region}. The console of another region
          shows its own.
        </p>
      )}
      {bills && dialog === 'create' && <QuotaDialog others={limits.rows} onClose={close} />}
      {bills && dialog === 'change' && named && <QuotaDialog before={named} onClose={close} />}
      {bills && dialog === 'delete' && row !== undefined && <DeleteDialog holder={row} onClose={close} />}
    </BillingFrame>
  );
}

const COLUMNS: Column<LimitRow>[] = [
  { id: 'holder', header: 'Whose', sortBy: ({ holder }) => holder, cell: ({ holder }) => holder },
  { id: 'limit', header: 'Limit on', sortBy: ({ limit }) => limit.word, cell: ({ limit }) => limit.word },
  { id: 'most', header: 'At most', numeric: true, cell: ({ limit, most }) => shown(limit, most) },
  {
    id: 'used',
    header: 'Used',
    numeric: true,
    cell: ({ limit, used }) => (used === undefined ? 'not known' : shown(limit, used)),
  },
  {
    id: 'taken',
    header: 'Of it',
    sortBy: taken,
    cell: (row) => <Share perCent={taken(row)} isBad={row.isReached} />,
  },
  { id: 'state', header: 'State', sortBy: verdict, cell: (row) => <Standing row={row} /> },
];

const MANAGED: Column<LimitRow>[] = [
  ...COLUMNS,
  {
    id: 'actions',
    header: 'Change',
    width: '10rem',
    cell: ({ holder }) => <RowButtons thing="quota of" row={holder} />,
  },
];

function Standing({ row }: { row: LimitRow }) {
  if (row.isReached) return <State tone="bad">{verdict(row)}</State>;
  if (row.used === undefined) return null;
  return row.used >= row.most ? (
    <State tone="busy">at the limit</State>
  ) : (
    <State tone="good">within it</State>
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
  const put = useAct(BILLING.putQuota);
  const tenants = useTenants().filter((name) => name !== SYSTEM);
  const { data: metering } = useMetering();
  const [holder, setHolder] = useState(before?.holder ?? '');
  const [typed, setTyped] = useState<Partial<Record<Limit['field'], string>>>({});
  const fields = limitsFor(holder).map((limit) => {
    const text = typed[limit.field] ?? limitText(limit, before?.quota[limit.field]);
    return { limit, text, read: readLimit(limit, text) };
  });
  const after: Limits = Object.fromEntries(
    fields.flatMap(({ limit, read }) => (typeof read === 'bigint' ? [[limit.field, read]] : [])),
  );
  const isTaken = !put.isBusy && others.some((one) => one.holder === holder);
  const misnamed = isTaken
    ? 'It has a quota: change that.'
    : (isPrincipal(holder) ? principalError : nameError)(holder);
  const words = limitWords(before?.quota ?? {}, after);
  const isLimited = Object.keys(after).length > 0;
  const isReady =
    holder !== '' &&
    misnamed === undefined &&
    isLimited &&
    words.length > 0 &&
    fields.every(({ read }) => typeof read !== 'string');
  const begins =
    metering !== undefined &&
    metering.metering === undefined &&
    (after.storedBytes ?? after.mirroredBytes) !== undefined;
  return (
    <ActionDialog
      title={before ? `Change the quota of ${holder}` : 'New quota'}
      verb="Set it"
      command={isReady ? ['quota', 'set', ...holderWords(holder), ...words] : undefined}
      isReady={isReady}
      act={put}
      onRun={() => put.run({ quota: { ...whose(holder), ...after } }, onClose)}
      onClose={onClose}
    >
      {before === undefined && (
        <TextField
          label="Whose"
          hint="A tenant, or a principal as service:etl."
          error={misnamed}
          known={tenants}
          isRequired
          value={holder}
          onChange={setHolder}
        />
      )}
      <p>
        What is empty is not limited, and 0 allows nothing. It holds within a second, for open streams too.
      </p>
      <div className="fields">
        {fields.map(({ limit, text, read }) => (
          <TextField
            key={limit.field}
            label={heading(limit.word)}
            hint={isSize(limit) ? `${limit.hint} As 10MiB.` : limit.hint}
            error={typeof read === 'string' ? read : undefined}
            value={text}
            onChange={(to) => setTyped({ ...typed, [limit.field]: to })}
          />
        ))}
      </div>
      {before !== undefined && !isLimited && <p>To lift all limits, delete the quota.</p>}
      {begins && (
        <p className="old">
          A limit on what is stored or mirrored begins metering, for good, with windows of an hour.
        </p>
      )}
    </ActionDialog>
  );
}

function DeleteDialog({ holder, onClose }: { holder: string; onClose: () => void }) {
  const remove = useAct(BILLING.deleteQuota);
  return (
    <ActionDialog
      title={`Delete the quota of ${holder}`}
      verb="Delete it"
      command={['quota', 'delete', ...holderWords(holder)]}
      act={remove}
      onRun={() => remove.run(whose(holder), onClose)}
      onClose={onClose}
    >
      <p>All its limits are lifted within a second.</p>
    </ActionDialog>
  );
}
