import { getRouteApi, Link } from '@tanstack/react-router';
import { useCallback, useState } from 'react';
import { usePages } from '../api/pages';
import { AccessService, type Tenant } from '../gen/meridian/v1/access_pb';
import { nameError } from '../streams/settings';
import { SYSTEM_TENANT } from '../streams/tenants';
import { ActionDialog } from '../ui/action-dialog';
import type { Column } from '../ui/data-table';
import { TextField } from '../ui/text-field';
import { useAccessManagement } from './access-frame';
import { ManagedList } from './managed-list';
import type { ListSearch } from './search';

const route = getRouteApi('/access/tenants');
const makeRequest = (pageToken: string) => ({ pageToken });
const key = ({ name }: Tenant) => name;
const searchTexts = ({ name }: Tenant) => [name];
const isBuiltIn = ({ name }: Tenant) => [SYSTEM_TENANT, 'default'].includes(name);

/** Lists, creates and deletes tenants. */
export function TenantsPage() {
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const { all: canManage } = useAccessManagement();
  const tenants = usePages(
    AccessService.method.listTenants,
    makeRequest,
    ({ tenants: rows, nextPageToken }) => ({ rows, next: nextPageToken }),
    { all: true },
  );
  const change = useCallback(
    (to: ListSearch, replace = false) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace }),
    [navigate],
  );
  return (
    <ManagedList
      title="Tenants"
      itemName="tenant"
      verb="Delete"
      canManage={canManage}
      pages={tenants}
      columns={COLUMNS}
      rowKey={key}
      searchTexts={searchTexts}
      search={search}
      onChange={change}
      emptyText="You do not have access to any tenant."
      isBuiltIn={isBuiltIn}
      onCreate={(_, close) => <CreateDialog onClose={close} />}
      onDelete={(name, close) => <DeleteDialog name={name} onClose={close} />}
    />
  );
}

const COLUMNS: Column<Tenant>[] = [
  {
    id: 'name',
    header: 'Name',
    sortBy: key,
    cell: ({ name }) => (
      <Link to="/streams" search={{ tenant: name }}>
        {name}
      </Link>
    ),
  },
];

function CreateDialog({ onClose }: { onClose: () => void }) {
  const [name, setName] = useState('');
  const isReady = name !== '' && nameError(name) === undefined;
  return (
    <ActionDialog
      title="Create tenant"
      verb="Create"
      command={isReady ? ['tenant', 'create', name] : undefined}
      isReady={isReady}
      method={AccessService.method.createTenant}
      request={{ name }}
      onClose={onClose}
    >
      <TextField
        label="Name"
        hint="A tenant is a namespace: stream names need to be unique only within it."
        error={nameError(name)}
        hasInitialFocus
        isRequired
        value={name}
        onChange={setName}
      />
    </ActionDialog>
  );
}

function DeleteDialog({ name, onClose }: { name: string; onClose: () => void }) {
  return (
    <ActionDialog
      title={`Delete tenant ${name}`}
      verb="Delete permanently"
      command={['tenant', 'delete', name]}
      confirm={name}
      method={AccessService.method.deleteTenant}
      request={{ name }}
      onClose={onClose}
    >
      <p>All grants on this tenant are also deleted. You must delete the tenant's streams first.</p>
    </ActionDialog>
  );
}
