import { getRouteApi, Link } from '@tanstack/react-router';
import { useCallback, useState } from 'react';
import { AccessService, type ServiceAccount } from '../gen/meridian/v1/access_pb';
import { escapeInvisible } from '../streams/events/text';
import { useAccessManagement } from '../streams/tenants';
import { ActionDialog } from '../ui/action-dialog';
import type { Column } from '../ui/data-table';
import { TextField } from '../ui/text-field';
import { Time } from '../ui/time';
import { useAccounts } from './lists';
import { ManagedList } from './managed-list';
import type { ListSearch } from './search';

const route = getRouteApi('/access/accounts');
const searchTexts = ({ name, description }: ServiceAccount) => [name, description];
const key = ({ name }: ServiceAccount) => name;

/** Lists the service accounts, which identify applications. Users need no account. */
export function AccountsPage() {
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const { all: canManage } = useAccessManagement();
  const accounts = useAccounts(canManage);
  const change = useCallback(
    (to: ListSearch, replace = false) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace }),
    [navigate],
  );
  return (
    <ManagedList
      title="Service accounts"
      itemName="service account"
      verb="Delete"
      canManage={canManage}
      pages={accounts}
      columns={COLUMNS}
      rowKey={key}
      searchTexts={searchTexts}
      search={search}
      onChange={change}
      emptyText="No service accounts yet. Create one for each application. Users do not need an account."
      extraAction={createKeyLink}
      onCreate={(_, close) => <CreateDialog onClose={close} />}
      onDelete={(name, close) => <DeleteDialog name={name} onClose={close} />}
    />
  );
}

const COLUMNS: Column<ServiceAccount>[] = [
  { id: 'name', header: 'Name', sortBy: key, cell: key },
  {
    id: 'description',
    header: 'Description',
    cell: ({ description }) => <bdi dir="ltr">{escapeInvisible(description)}</bdi>,
  },
  {
    id: 'created',
    header: 'Created',
    sortBy: ({ createdAtMs }) => createdAtMs,
    cell: ({ createdAtMs }) => <Time at={createdAtMs} />,
  },
];

function createKeyLink({ name }: ServiceAccount) {
  return (
    <Link to="/access/keys" search={{ do: 'create', row: name }} aria-label={`Create API key for ${name}`}>
      Create API key
    </Link>
  );
}

function CreateDialog({ onClose }: { onClose: () => void }) {
  const [short, setShort] = useState('');
  const [description, setDescription] = useState('');
  const name = short.startsWith('service:') ? short : `service:${short}`;
  const isReady = short !== '';
  const descriptionArgs = description === '' ? [] : [`--description=${description}`];
  return (
    <ActionDialog
      title="Create service account"
      verb="Create"
      command={isReady ? ['service-account', 'create', name, ...descriptionArgs] : undefined}
      isReady={isReady}
      method={AccessService.method.createServiceAccount}
      request={{ name, description }}
      onClose={onClose}
    >
      <TextField
        label="Name"
        hint="For example, billing."
        hasInitialFocus
        isRequired
        value={short}
        onChange={setShort}
      />
      <TextField label="Description" value={description} onChange={setDescription} />
      <p>A new service account has no permissions until you grant it a role.</p>
    </ActionDialog>
  );
}

function DeleteDialog({ name, onClose }: { name: string; onClose: () => void }) {
  return (
    <ActionDialog
      title={`Delete ${name}`}
      verb="Delete permanently"
      command={['service-account', 'delete', name]}
      confirm={name}
      method={AccessService.method.deleteServiceAccount}
      request={{ name }}
      onClose={onClose}
    >
      <p>The account's open requests and subscriptions are closed within seconds.</p>
    </ActionDialog>
  );
}
