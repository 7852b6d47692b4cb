import { Link, useParams } from '@tanstack/react-router';
import { useRpcQuery } from '../api/calls';
import { useHasPermission } from '../api/permissions';
import type { Organisation, OrganisationTenant } from '../gen/meridian/v1/terms_pb';
import { type Column, DataTable } from '../ui/data-table';
import { DescriptionList } from '../ui/description-list';
import { EmptyState, Panel } from '../ui/page';
import { Time } from '../ui/time';
import { BillingFrame } from './billing-frame';
import { DialogButton, Loaded } from './components';
import { labelsLine } from './forms';
import { DeleteOrganisationDialog, OrganisationDialog } from './organisation-dialogs';
import { BILLING } from './queries';
import { useBillingSearch } from './use-billing-search';

/** Shows an organisation's tenants, owners, labels and rate card. */
export function OrganisationPage() {
  const { name } = useParams({ from: '/billing/organisations/$name' });
  const { search, close } = useBillingSearch();
  const canManageBilling = useHasPermission('manage-billing');
  const query = useRpcQuery(BILLING.listOrganisations, { name }, { refetchIntervalMs: 10_000 });
  const current = query.data?.organisations[0];
  return (
    <BillingFrame
      title={`Organisation ${name}`}
      needs="ownsOrganisation"
      headerExtra={
        canManageBilling &&
        current && (
          <>
            <DialogButton dialog="change">Edit…</DialogButton>
            <DialogButton dialog="delete">Delete…</DialogButton>
          </>
        )
      }
    >
      <Loaded query={query}>
        {() =>
          current ? (
            <Details organisation={current} />
          ) : (
            <EmptyState>This organisation does not exist, or you do not have access to it.</EmptyState>
          )
        }
      </Loaded>
      {canManageBilling && current && search.do === 'change' && (
        <OrganisationDialog present={current} onClose={close} />
      )}
      {canManageBilling && search.do === 'delete' && <DeleteOrganisationDialog name={name} onClose={close} />}
    </BillingFrame>
  );
}

function Details({ organisation }: { organisation: Organisation }) {
  const { name, displayName, rateCard, owners, labels, tenants, version, createdAtMs } = organisation;
  const only = { organisation: name };
  return (
    <>
      <Panel
        title={displayName || name}
        headerExtra={
          <span className="row">
            <Link to="/billing" search={only}>
              View usage
            </Link>
            <Link to="/billing/spend" search={only}>
              View spend
            </Link>
            <Link to="/billing/invoices" search={only}>
              View invoices
            </Link>
            {rateCard !== '' && (
              <Link to="/billing/drafts/$name" params={{ name }}>
                This month's invoice
              </Link>
            )}
          </span>
        }
      >
        <DescriptionList
          rows={[
            [
              'Rate card',
              rateCard === '' ? (
                'none (usage is not priced)'
              ) : (
                <Link key="card" to="/billing/cards/$name" params={{ name: rateCard }}>
                  {rateCard}
                </Link>
              ),
            ],
            ['Owners', owners.join(', ') || 'none'],
            ['Labels', labelsLine(labels)],
            ['Created', <Time key="created" at={createdAtMs} />],
            ['Version', String(version)],
          ]}
        />
      </Panel>
      <Panel title="Tenants">
        {tenants.length === 0 ? (
          <EmptyState>This organisation has no tenants.</EmptyState>
        ) : (
          <DataTable
            label="List of tenants"
            columns={COLUMNS}
            rows={tenants}
            rowKey={(tenant) => tenant.name}
          />
        )}
      </Panel>
    </>
  );
}

const COLUMNS: Column<OrganisationTenant>[] = [
  {
    id: 'name',
    header: 'Name',
    cell: ({ name }) => (
      <Link to="/billing" search={{ tenant: name, split: 'stream' }}>
        {name}
      </Link>
    ),
  },
  { id: 'labels', header: 'Tenant labels', cell: ({ labels }) => labelsLine(labels) },
];
