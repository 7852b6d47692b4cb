import { getRouteApi } from '@tanstack/react-router';
import { useCallback, useMemo, useState } from 'react';
import { AccessService, type ApiKey, type CreateApiKeyResponse } from '../gen/meridian/v1/access_pb';
import { downloadFile } from '../streams/events/download';
import { useAccessManagement, useWhoAmI } from '../streams/tenants';
import { ActionDialog } from '../ui/action-dialog';
import { ChoiceField } from '../ui/choice-field';
import { CopyButton } from '../ui/copy-button';
import type { Column } from '../ui/data-table';
import { Dialog } from '../ui/dialog';
import { ResultFooter } from '../ui/result-footer';
import { StatusBadge } from '../ui/status-badge';
import { TextField } from '../ui/text-field';
import { Time } from '../ui/time';
import { useAccounts, useKeys } from './lists';
import { ManagedList } from './managed-list';
import type { ListSearch } from './search';

const route = getRouteApi('/access/keys');
const DAY_MS = 86_400_000;
const key = ({ id }: ApiKey) => id;
const searchTexts = ({ id, principal }: ApiKey) => [id, principal];

/** Lists, creates and revokes API keys. */
export function KeysPage() {
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const { all: canManage } = useAccessManagement();
  const currentKeyId = useWhoAmI()?.apiKeyId;
  const keys = useKeys();
  const columns = useMemo(() => buildColumns(currentKeyId), [currentKeyId]);
  const change = useCallback(
    (to: ListSearch, replace = false) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace }),
    [navigate],
  );
  return (
    <ManagedList
      title="API keys"
      itemName="API key"
      verb="Revoke"
      canManage={canManage}
      pages={keys}
      columns={columns}
      rowKey={key}
      searchTexts={searchTexts}
      search={search}
      onChange={change}
      emptyText="No API keys yet."
      onCreate={(initial, close) => <CreateDialog initial={initial} onClose={close} />}
      onDelete={(id, close) => <RevokeDialog id={id} isOwn={id === currentKeyId} onClose={close} />}
    />
  );
}

/** `currentKeyId` is the key that the caller logged in with. */
function buildColumns(currentKeyId: string | undefined): Column<ApiKey>[] {
  return [
    {
      id: 'principal',
      header: 'Principal',
      sortBy: ({ principal }) => principal,
      cell: ({ principal }) => principal,
    },
    {
      id: 'id',
      header: 'Key ID',
      cell: ({ id }) => (
        <>
          <code>{id}</code> {id === currentKeyId && <span className="muted">your current key</span>}
        </>
      ),
    },
    {
      id: 'created',
      header: 'Created',
      sortBy: ({ createdAtMs }) => createdAtMs,
      cell: ({ createdAtMs }) => <Time at={createdAtMs} />,
    },
    {
      id: 'used',
      header: 'Last used',
      sortBy: ({ lastUsedMs }) => lastUsedMs,
      cell: ({ lastUsedMs }) => <OptionalTime at={lastUsedMs} />,
    },
    {
      id: 'expires',
      header: 'Expires',
      sortBy: ({ expiresAtMs }) => (expiresAtMs === 0n ? undefined : expiresAtMs),
      cell: ({ expiresAtMs }) =>
        expiresAtMs !== 0n && expiresAtMs < BigInt(Date.now()) ? (
          <StatusBadge tone="quiet">expired</StatusBadge>
        ) : (
          <OptionalTime at={expiresAtMs} />
        ),
    },
  ];
}

/** Shows a time, or "never" for 0. A key's last use is accurate only to the hour. */
function OptionalTime({ at }: { at: bigint }) {
  return at === 0n ? 'never' : <Time at={at} />;
}

const LIFETIMES = [
  [30, '30 days'],
  [90, '90 days'],
  [365, '1 year'],
  [0, 'never'],
] as const;

function CreateDialog({ initial, onClose }: { initial: string; onClose: () => void }) {
  const accounts = useAccounts();
  const [principal, setPrincipal] = useState(initial);
  const [days, setDays] = useState<(typeof LIFETIMES)[number][0]>(90);
  const [created, setCreated] = useState<CreateApiKeyResponse>();
  const [openedAtMs] = useState(() => Date.now());
  if (created !== undefined) return <SecretDialog created={created} onClose={onClose} />;
  const isReady = principal !== '';
  return (
    <ActionDialog
      title="Create API key"
      verb="Create"
      command={
        isReady
          ? [
              'api-key',
              'create',
              principal,
              ...(days === 0 ? [] : ['--expires-in', `${days}d`]),
              '--file',
              keyFileName(principal),
            ]
          : undefined
      }
      isReady={isReady}
      method={AccessService.method.createApiKey}
      request={{ principal, expiresAtMs: days === 0 ? 0n : BigInt(openedAtMs + days * DAY_MS) }}
      onSuccess={setCreated}
      onClose={onClose}
    >
      <TextField
        label="Principal"
        hint="user:NAME@example.com, or an existing service account."
        suggestions={accounts.rows.map(({ name }) => name)}
        hasInitialFocus
        isRequired
        value={principal}
        onChange={setPrincipal}
      />
      <ChoiceField label="Expires after" value={days} choices={LIFETIMES} onChange={setDays} />
    </ActionDialog>
  );
}

/** `service:billing` → `billing.key`. */
function keyFileName(principal: string): string {
  return `${principal.replace(/^\w+:/, '').replaceAll(/[^\w.-]/g, '_')}.key`;
}

/** Shows a new key's secret once. The dialog stays open until the user confirms having saved it. */
function SecretDialog({
  created: { key, secret },
  onClose,
}: {
  created: CreateApiKeyResponse;
  onClose: () => void;
}) {
  const file = keyFileName(key?.principal ?? 'api');
  return (
    <Dialog title={`API key for ${key?.principal}`}>
      <div className="stack">
        <p>
          <strong>Save this key now. It cannot be shown again.</strong> The cluster stores only a hash of the
          key.
        </p>
        <div className="command">
          <code data-secret>{secret}</code>
          <CopyButton text={secret} />
        </div>
        <div className="row">
          <button type="button" onClick={() => downloadFile(file, `${secret}\n`)}>
            Download {file}
          </button>
        </div>
        <p>
          Applications and the CLI read the key from the file named by <code>MERIDIAN_API_KEY_FILE</code>.
          Keep that file private. To test the key:
        </p>
        <div className="command">
          <code>
            chmod 600 {file} && MERIDIAN_API_KEY_FILE={file} meridian auth whoami
          </code>
        </div>
        <ResultFooter label="I have saved the key" hasInitialFocus={false} onClick={onClose} />
      </div>
    </Dialog>
  );
}

function RevokeDialog({ id, isOwn, onClose }: { id: string; isOwn: boolean; onClose: () => void }) {
  return (
    <ActionDialog
      title="Revoke API key"
      verb="Revoke permanently"
      command={['api-key', 'revoke', id]}
      confirm={id}
      method={AccessService.method.revokeApiKey}
      request={{ id }}
      onClose={onClose}
    >
      <p>Within 5 seconds, requests with this key are rejected and its open connections are closed.</p>
      {isOwn && <p className="wrong">You are logged in with this key. Revoking it ends your session.</p>}
    </ActionDialog>
  );
}
