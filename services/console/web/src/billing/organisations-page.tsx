import { Link } from '@tanstack/react-router';
import { ListPanel } from '../access/list-panel';
import { useHasPermission } from '../api/permissions';
import type { Organisation } from '../gen/meridian/v1/terms_pb';
import { formatCount } from '../text/format';
import type { Column } from '../ui/data-table';
import { BillingFrame } from './billing-frame';
import { DialogButton, OptionalName } from './components';
import { labelsLine } from './forms';
import { OrganisationDialog } from './organisation-dialogs';
import { useOrganisations } from './queries';
import { useBillingSearch } from './use-billing-search';

const key = ({ name }: Organisation) => name;
const searchTexts = (entry: Organisation) => [
  entry.name,
  entry.displayName,
  entry.rateCard,
  labelsLine(entry.labels),
  ...entry.owners,
  ...entry.tenants.map(({ name }) => name),
];

/** Lists the organisations, which receive invoices. */
export function OrganisationsPage() {
  const {
    search: { q, sort, do: dialog },
    replaceSearch,
    close,
  } = useBillingSearch();
  const canManageBilling = useHasPermission('manage-billing');
  const organisations = useOrganisations();
  return (
    <BillingFrame
      needs="ownsOrganisation"
      headerExtra={
        canManageBilling && (
          <DialogButton dialog="create" isPrimary>
            Create organisation…
          </DialogButton>
        )
      }
    >
      <ListPanel
        title="Organisations"
        itemName="organisation"
        pages={organisations}
        columns={COLUMNS}
        rowKey={key}
        searchTexts={searchTexts}
        search={{ q, sort }}
        onSearch={replaceSearch}
        emptyText="No organisations yet. An organisation receives one invoice per month for all its tenants."
      />
      {canManageBilling && dialog === 'create' && <OrganisationDialog onClose={close} />}
    </BillingFrame>
  );
}

const COLUMNS: Column<Organisation>[] = [
  {
    id: 'name',
    header: 'Name',
    sortBy: key,
    cell: ({ name }) => (
      <Link to="/billing/organisations/$name" params={{ name }}>
        {name}
      </Link>
    ),
  },
  {
    id: 'display',
    header: 'Name on invoices',
    sortBy: ({ displayName }) => displayName,
    cell: ({ displayName }) => displayName,
  },
  {
    id: 'card',
    header: 'Rate card',
    sortBy: ({ rateCard }) => rateCard,
    cell: ({ rateCard }) => <OptionalName name={rateCard} />,
  },
  {
    id: 'tenants',
    header: 'Tenants',
    numeric: true,
    sortBy: ({ tenants }) => tenants.length,
    cell: ({ tenants }) => formatCount(tenants.length),
  },
  { id: 'owners', header: 'Owners', cell: ({ owners }) => owners.join(', ') },
  { id: 'labels', header: 'Labels', cell: ({ labels }) => labelsLine(labels) },
];
