import { getRouteApi, Link } from '@tanstack/react-router';
import { useCallback, useState } from 'react';
import { useRpcMutation } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import { usePages } from '../api/pages';
import { useHasPermission } from '../api/permissions';
import { AccessService, type Tenant } from '../gen/meridian/v1/access_pb';
import { activeRegions, DEFAULT_PLACEMENT, describeRegions, placementArgs } from '../streams/placement';
import { RegionsField, useSelectableRegions } from '../streams/placement-fields';
import { SYSTEM_TENANT, useAccessManagement } from '../streams/tenants';
import { ActionDialog } from '../ui/action-dialog';
import type { Column } from '../ui/data-table';
import { FormDialog } from '../ui/form-dialog';
import { StatusBadge } from '../ui/status-badge';
import { TextField } from '../ui/text-field';
import { describeKafkaDefaults, toForm } from './kafka-defaults';
import { KafkaDefaultsDialog } from './kafka-defaults-dialog';
import { ManagedList } from './managed-list';
import type { ListSearch } from './search';
import { describeSurvivalStatus } from './survival';
import { SurvivalDialog } from './survival-dialog';

const route = getRouteApi('/access/tenants');
const makeRequest = (pageToken: string) => ({ pageToken });
const key = ({ name }: Tenant) => name;
const searchTexts = ({ name }: Tenant) => [name];
const isBuiltIn = ({ name }: Tenant) => [SYSTEM_TENANT, 'default'].includes(name);

const regionsArgs = (before: readonly string[], after: readonly string[]) =>
  placementArgs({ ...DEFAULT_PLACEMENT, regions: before }, { ...DEFAULT_PLACEMENT, regions: after });
const REGIONS_HINT =
  "The tenant's streams, dead letters and consumer group state stay in the selected regions. Select none to use all regions. Existing streams move in the background.";

const regionsLink = ({ name }: Tenant) =>
  name !== SYSTEM_TENANT && (
    <Link
      to="/access/tenants"
      search={{ do: 'regions', row: name }}
      aria-label={`Change the regions of ${name}`}
    >
      Regions…
    </Link>
  );

/** Lists, creates, configures and deletes tenants. */
export function TenantsPage() {
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const { all: canManage } = useAccessManagement();
  const tenants = usePages(
    AccessService.method.listTenants,
    makeRequest,
    ({ tenants: rows, nextPageToken }) => ({ rows, next: nextPageToken }),
    { all: true, refetchIntervalMs: 5000 },
  );
  const change = useCallback(
    (to: ListSearch, replace = false) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace }),
    [navigate],
  );
  const edited = tenants.rows.find(({ name }) => name === search.row);
  const close = () => change({ do: undefined, row: undefined });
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
      onCreate={() => <CreateDialog tenants={tenants.rows} onClose={close} />}
      onDelete={(name) => <DeleteDialog name={name} onClose={close} />}
      extraAction={regionsLink}
    >
      {canManage && edited !== undefined && search.do === 'regions' && (
        <RegionsDialog tenant={edited} onClose={close} />
      )}
      {canManage && edited !== undefined && search.do === 'lock' && (
        <RegionLockDialog tenant={edited} onClose={close} />
      )}
      {edited !== undefined && search.do === 'kafka' && (
        <KafkaDefaultsDialog tenant={edited} onClose={close} />
      )}
      {edited !== undefined && search.do === 'survival' && <SurvivalDialog tenant={edited} onClose={close} />}
    </ManagedList>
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
  {
    id: 'regions',
    header: 'Stored in',
    cell: ({ regions, moveProgress }) => describeRegions(regions) + (moveProgress && `; ${moveProgress}`),
  },
  { id: 'lock', header: 'Region lock', cell: (tenant) => <RegionLockCell tenant={tenant} /> },
  {
    id: 'survival',
    header: 'Survives region loss',
    cell: (tenant) => tenant.name !== SYSTEM_TENANT && <SurvivalCell tenant={tenant} />,
  },
  {
    id: 'kafka',
    header: 'Kafka defaults',
    cell: (tenant) => tenant.name !== SYSTEM_TENANT && <KafkaDefaultsCell tenant={tenant} />,
  },
];

/** Shows whether a restricted tenant's regions are locked, as a link to the dialog if the user can change that. */
function RegionLockCell({ tenant: { name, regions, regionsLocked } }: { tenant: Tenant }) {
  const { all: canEdit } = useAccessManagement();
  if (regions.length === 0 && !regionsLocked) return null;
  const text = regionsLocked ? 'locked' : 'unlocked';
  if (!canEdit) return text;
  return (
    <Link to="/access/tenants" search={{ do: 'lock', row: name }} title={`Change the region lock of ${name}`}>
      {text}
    </Link>
  );
}

/** Shows a tenant's home and whether it is in sync, with a link to the dialog if the user can change it. */
function SurvivalCell({ tenant: { name, survivalStatus } }: { tenant: Tenant }) {
  const canEdit = useHasPermission('manage-streams', `${name}/*`);
  const text = survivalStatus === undefined ? 'no' : `yes, home ${survivalStatus.home}`;
  const [tone, state] = survivalStatus === undefined ? [] : describeSurvivalStatus(survivalStatus);
  return (
    <>
      {canEdit ? (
        <Link
          to="/access/tenants"
          search={{ do: 'survival', row: name }}
          title={`Change the disaster recovery of ${name}`}
        >
          {text}
        </Link>
      ) : (
        text
      )}{' '}
      {tone !== undefined && <StatusBadge tone={tone}>{state}</StatusBadge>}
    </>
  );
}

/** Shows a tenant's Kafka defaults, as a link to their dialog if the user can change them. */
function KafkaDefaultsCell({ tenant: { name, kafkaDefaults } }: { tenant: Tenant }) {
  const isSupported = useSelectableRegions().length > 0;
  const canEdit = useHasPermission('manage-streams', `${name}/*`);
  const text = describeKafkaDefaults(toForm(kafkaDefaults));
  if (!isSupported || !canEdit) return text;
  return (
    <Link
      to="/access/tenants"
      search={{ do: 'kafka', row: name }}
      title={`Change the Kafka defaults of ${name}`}
    >
      {text}
    </Link>
  );
}

function CreateDialog({ tenants, onClose }: { tenants: readonly Tenant[]; onClose: () => void }) {
  const [name, setName] = useState('');
  const [regions, setRegions] = useState<string[]>([]);
  const create = useRpcMutation(AccessService.method.createTenant);
  const restrict = useRpcMutation(AccessService.method.setTenantRegions);
  const isBusy = create.isBusy || restrict.isBusy;
  const isTaken = !isBusy && tenants.some((tenant) => tenant.name === name);
  const isReady = name !== '' && !isTaken;
  const proposals = [propose(AccessService.method.createTenant, { name })];
  if (regions.length > 0) proposals.push(propose(AccessService.method.setTenantRegions, { name, regions }));
  const dryRun = useDryRun(isReady ? proposals : []);
  const submit = () =>
    create.run({ name }, ({ created }) => {
      if (regions.length === 0) onClose();
      // Changing the regions of an existing tenant can erase data. The refreshed list reports the name as taken.
      else if (created) restrict.run({ name, regions }, onClose);
    });
  return (
    <FormDialog
      title="Create tenant"
      verb="Create"
      command={isReady ? ['tenant', 'create', name, ...regionsArgs([], regions)] : undefined}
      isReady={isReady}
      dryRun={dryRun}
      mutation={{ isBusy, apiError: create.apiError ?? restrict.apiError }}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="Name"
        hint="A tenant is a namespace: stream names need to be unique only within it."
        error={isTaken ? 'A tenant with this name already exists.' : undefined}
        hasInitialFocus
        isRequired
        value={name}
        onChange={setName}
      />
      <RegionsField hint={REGIONS_HINT} value={regions} onChange={setRegions} />
      {restrict.apiError !== undefined && (
        <p className="wrong" role="status">
          The tenant exists, but these regions were not applied. Use “Regions…” in the list to restrict it.
        </p>
      )}
    </FormDialog>
  );
}

function RegionsDialog({
  tenant: { name, regions: current },
  onClose,
}: {
  tenant: Tenant;
  onClose: () => void;
}) {
  const [regions, setRegions] = useState(activeRegions(current));
  const args = regionsArgs(activeRegions(current), regions);
  const method = AccessService.method.setTenantRegions;
  const restrict = useRpcMutation(method);
  const dryRun = useDryRun(args.length > 0 ? [propose(method, { name, regions, moveStreams: true })] : []);
  return (
    <FormDialog
      title={`Regions of tenant ${name}`}
      verb="Save"
      command={args.length > 0 ? ['tenant', 'update', name, ...args] : undefined}
      confirm={dryRun.answer?.outcome === 'unchecked' ? name : undefined}
      objectName={name}
      dryRun={dryRun}
      mutation={restrict}
      onSubmit={() => restrict.run({ name, regions, moveStreams: true }, onClose)}
      onClose={onClose}
    >
      <RegionsField hint={REGIONS_HINT} value={regions} onChange={setRegions} />
    </FormDialog>
  );
}

function RegionLockDialog({ tenant, onClose }: { tenant: Tenant; onClose: () => void }) {
  // Fixed when the dialog opens, so that a concurrent change cannot reverse the button's effect.
  const [regionsLocked] = useState(!tenant.regionsLocked);
  const verb = regionsLocked ? 'Lock' : 'Unlock';
  return (
    <ActionDialog
      title={`${verb} the regions of tenant ${tenant.name}`}
      verb={verb}
      isDestructive={!regionsLocked}
      command={['tenant', 'update', tenant.name, regionsLocked ? '--lock-regions' : '--unlock-regions']}
      method={AccessService.method.setTenantRegionsLock}
      request={{ name: tenant.name, regionsLocked }}
      onClose={onClose}
    >
      <p>While its regions are locked, a tenant can lose regions but cannot gain any.</p>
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
      <p>You must delete the tenant's streams first.</p>
    </ActionDialog>
  );
}
