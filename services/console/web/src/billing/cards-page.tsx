import { Link } from '@tanstack/react-router';
import { ListPanel } from '../access/list-panel';
import { useHasPermission } from '../api/permissions';
import type { RateCard } from '../gen/meridian/v1/terms_pb';
import type { Column } from '../ui/data-table';
import { Time } from '../ui/time';
import { BillingFrame } from './billing-frame';
import { CardDialog } from './card-dialog';
import { DialogButton } from './components';
import { useCards } from './queries';
import { useBillingSearch } from './use-billing-search';

const key = ({ name }: RateCard) => name;
const searchTexts = ({ name, currency }: RateCard) => [name, currency];

/** Lists the rate cards. */
export function CardsPage() {
  const {
    search: { q, sort, do: dialog },
    replaceSearch,
    close,
  } = useBillingSearch();
  const canManageBilling = useHasPermission('manage-billing');
  const cards = useCards();
  return (
    <BillingFrame
      needs="ownsOrganisation"
      headerExtra={
        canManageBilling && (
          <DialogButton dialog="create" isPrimary>
            Create rate card…
          </DialogButton>
        )
      }
    >
      <ListPanel
        title="Rate cards"
        itemName="rate card"
        pages={cards}
        columns={COLUMNS}
        rowKey={key}
        searchTexts={searchTexts}
        search={{ q, sort }}
        onSearch={replaceSearch}
        emptyText="No rate cards yet. A rate card sets the prices for usage."
      />
      {canManageBilling && dialog === 'create' && <CardDialog onClose={close} />}
    </BillingFrame>
  );
}

const COLUMNS: Column<RateCard>[] = [
  {
    id: 'name',
    header: 'Name',
    sortBy: key,
    cell: ({ name }) => (
      <Link to="/billing/cards/$name" params={{ name }}>
        {name}
      </Link>
    ),
  },
  { id: 'version', header: 'Version', numeric: true, cell: ({ version }) => String(version) },
  {
    id: 'currency',
    header: 'Currency',
    sortBy: ({ currency }) => currency,
    cell: ({ currency }) => currency,
  },
  {
    id: 'changed',
    header: 'Last modified',
    sortBy: ({ changedAtMs }) => changedAtMs,
    cell: ({ changedAtMs }) => <Time at={changedAtMs} />,
  },
];
