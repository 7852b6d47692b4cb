import { getRouteApi } from '@tanstack/react-router';
import { useCallback, useMemo, useState } from 'react';
import { AccessService, type Grant } from '../gen/meridian/v1/access_pb';
import { useAccessManagement } from '../streams/tenants';
import { ActionDialog } from '../ui/action-dialog';
import { ChoiceField } from '../ui/choice-field';
import type { Column } from '../ui/data-table';
import { Dialog } from '../ui/dialog';
import { TextField } from '../ui/text-field';
import { useAccounts, useGrants } from './lists';
import { ManagedList } from './managed-list';
import { PermissionCheck } from './permission-check';
import {
  formatGrant,
  GRANTEE_SYNTAX,
  type GrantFields,
  isRole,
  parseGrant,
  RESOURCE_SYNTAX,
  ROLE_NAMES,
  ROLES,
  type Role,
} from './roles';
import type { GrantsSearch } from './search';

const route = getRouteApi('/access/grants');

const searchTexts = ({ principal, role, resource }: GrantFields) => [principal, role, resource];

/** Lists, creates and revokes grants. */
export function GrantsPage() {
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const management = useAccessManagement();
  const accounts = useAccounts(management.all);
  const grants = useGrants();
  const principals = useMemo(
    () =>
      [
        ...new Set([
          ...accounts.rows.map(({ name }) => name),
          ...grants.rows.map(({ principal }) => principal),
        ]),
      ].sort(),
    [accounts.rows, grants.rows],
  );
  const change = useCallback(
    (to: GrantsSearch, replace = false) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace }),
    [navigate],
  );
  return (
    <ManagedList
      title="Grants"
      itemName="grant"
      verb="Revoke"
      canManage={management.some}
      pages={grants}
      columns={COLUMNS}
      rowKey={formatGrant}
      searchTexts={searchTexts}
      search={search}
      onChange={change}
      emptyText="No grants yet."
      onCreate={(initial, close) => (
        <CreateDialog initial={parseGrant(initial)} principals={principals} onClose={close} />
      )}
      onDelete={(grant, close) => <DeleteDialog grant={parseGrant(grant)} onClose={close} />}
    >
      {management.all && (
        <PermissionCheck
          requested={search}
          onQueryChange={(to) => change(to, true)}
          principals={principals}
          onGrant={(grant) => change({ do: 'create', row: formatGrant(grant) })}
        />
      )}
    </ManagedList>
  );
}

const COLUMNS: Column<Grant>[] = [
  {
    id: 'principal',
    header: 'Principal',
    sortBy: ({ principal }) => principal,
    cell: ({ principal }) => principal,
  },
  {
    id: 'role',
    header: 'Role',
    sortBy: ({ role }) => role,
    cell: ({ role }) => <span title={isRole(role) ? ROLES[role] : undefined}>{role}</span>,
  },
  {
    id: 'resource',
    header: 'Resource',
    sortBy: ({ resource }) => resource,
    cell: ({ resource }) => resource,
  },
];

interface CreateDialogProps {
  initial: GrantFields;
  principals: readonly string[];
  onClose: () => void;
}

function CreateDialog({ initial, principals, onClose }: CreateDialogProps) {
  const [principal, setPrincipal] = useState(initial.principal);
  const [role, setRole] = useState<Role>(isRole(initial.role) ? initial.role : 'viewer');
  const [resource, setResource] = useState(initial.resource);
  const isReady = principal !== '' && resource !== '';
  return (
    <ActionDialog
      title="Create grant"
      verb="Create"
      command={isReady ? ['grant', 'create', principal, role, resource] : undefined}
      isReady={isReady}
      method={AccessService.method.createGrant}
      request={{ grant: { principal, role, resource } }}
      onClose={onClose}
    >
      <TextField
        label="Principal"
        hint={`Enter ${GRANTEE_SYNTAX} A group comes from single sign-on, and its grants apply to all its members.`}
        suggestions={principals}
        hasInitialFocus
        isRequired
        value={principal}
        onChange={setPrincipal}
      />
      <ChoiceField
        label="Role"
        hint={`The ${role} role ${ROLES[role]}.`}
        value={role}
        choices={ROLE_NAMES.map((name) => [name, name])}
        onChange={setRole}
      />
      <TextField
        label="Resource"
        hint={`Enter ${RESOURCE_SYNTAX} The stream does not have to exist yet.`}
        isRequired
        placeholder="default/orders"
        value={resource}
        onChange={setResource}
      />
    </ActionDialog>
  );
}

function DeleteDialog({ grant, onClose }: { grant: GrantFields; onClose: () => void }) {
  const { principal, role, resource } = grant;
  if (resource === '') {
    return (
      <Dialog title="Grant not found" onClose={onClose}>
        <p>The URL does not specify a grant.</p>
      </Dialog>
    );
  }
  return (
    <ActionDialog
      title="Revoke grant"
      verb="Revoke"
      isDestructive
      command={['grant', 'delete', principal, role, resource]}
      method={AccessService.method.deleteGrant}
      request={{ grant: { principal, role, resource } }}
      onClose={onClose}
    >
      <p>
        {principal} loses the {role} role on {resource} within 5 seconds. Open requests and subscriptions on
        that resource are closed, unless another grant allows them.
      </p>
    </ActionDialog>
  );
}
