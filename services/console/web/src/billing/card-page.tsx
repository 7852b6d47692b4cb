import { useNavigate, useParams } from '@tanstack/react-router';
import { useRpcQuery } from '../api/calls';
import { useHasPermission } from '../api/permissions';
import type { RateCard } from '../gen/meridian/v1/terms_pb';
import { downloadFile } from '../streams/events/download';
import { ActionDialog } from '../ui/action-dialog';
import { DescriptionList } from '../ui/description-list';
import { EmptyState, Panel } from '../ui/page';
import { Time } from '../ui/time';
import styles from './billing.module.css';
import { BillingFrame } from './billing-frame';
import { CardDialog } from './card-dialog';
import { DialogButton, Loaded, NameSelect } from './components';
import { BILLING, USAGE_QUERY_OPTIONS, useOrganisations } from './queries';
import { useBillingSearch } from './use-billing-search';

/** The most versions listed in the selector. The URL accepts any version. */
const MAX_VERSIONS = 1000;

/**
 * Shows one version of a rate card. Owners can reach only the earlier versions that their invoices link to.
 */
export function CardPage() {
  const { name } = useParams({ from: '/billing/cards/$name' });
  const { search, pushSearch, close } = useBillingSearch();
  const canManageBilling = useHasPermission('manage-billing');
  const current = useRpcQuery(BILLING.listRateCards, { name }).data?.rateCards[0];
  const requested = useRpcQuery(
    BILLING.listRateCards,
    { name, version: BigInt(search.version ?? 0) },
    { timeoutMs: USAGE_QUERY_OPTIONS.timeoutMs },
  );
  const newest = Number(current?.version ?? 0);
  const versions = Array.from({ length: Math.min(newest, canManageBilling ? MAX_VERSIONS : 1) }, (_, back) =>
    String(newest - back),
  );
  return (
    <BillingFrame
      title={`Rate card ${name}`}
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
      {current && (
        <div className="fields">
          <NameSelect
            label="Version"
            names={versions}
            value={search.version?.toString()}
            onChange={(to) => pushSearch({ version: Number(to) })}
          />
        </div>
      )}
      <Loaded query={requested}>
        {({ rateCards: [card] }) =>
          card ? (
            <Details card={card} isPresent={card.version === current?.version} />
          ) : (
            <EmptyState>
              This rate card or version does not exist, or you do not have access to it. Version history
              starts when metering is enabled.
            </EmptyState>
          )
        }
      </Loaded>
      {canManageBilling && current && search.do === 'change' && (
        <CardDialog before={current} onClose={close} />
      )}
      {canManageBilling && search.do === 'delete' && <DeleteDialog name={name} onClose={close} />}
    </BillingFrame>
  );
}

function Details({
  card: { name, version, currency, changedAtMs, text },
  isPresent: isCurrent,
}: {
  card: RateCard;
  isPresent: boolean;
}) {
  const users = useOrganisations()
    .rows.filter(({ rateCard }) => rateCard === name)
    .map((entry) => entry.name);
  return (
    <Panel
      title={`Version ${version}${isCurrent ? ' (current)' : ''}`}
      headerExtra={
        <button type="button" onClick={() => downloadFile(`${name}.toml`, text)}>
          Download
        </button>
      }
    >
      <DescriptionList
        rows={[
          ['Currency', currency],
          ['Applied', <Time key="at" at={changedAtMs} />],
          ['Used by', isCurrent && (users.join(', ') || 'no organisation')],
        ]}
      />
      <ol className={styles.card} aria-label="Rate card definition">
        {text
          .trimEnd()
          .split(/\r?\n/)
          .map((line, index) => (
            // biome-ignore lint/suspicious/noArrayIndexKey: lines have no identity but their index
            <li key={index}>{line}</li>
          ))}
      </ol>
    </Panel>
  );
}

function DeleteDialog({ name, onClose }: { name: string; onClose: () => void }) {
  const navigate = useNavigate();
  return (
    <ActionDialog
      title={`Delete rate card ${name}`}
      verb="Delete permanently"
      command={['rate-card', 'delete', name]}
      confirm={name}
      method={BILLING.deleteRateCard}
      request={{ name }}
      onSuccess={() => void navigate({ to: '/billing/cards' })}
      onClose={onClose}
    >
      <p>A rate card cannot be deleted while an organisation uses it. Existing invoices are not affected.</p>
    </ActionDialog>
  );
}
