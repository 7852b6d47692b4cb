import { Link } from '@tanstack/react-router';
import { useHasPermission } from '../../api/permissions';
import { DescriptionList } from '../../ui/description-list';
import { Panel } from '../../ui/page';
import { StaleDataNotice } from '../../ui/stale-data-notice';
import type { StreamRef } from '../events/subscription';
import { escapeInvisible, escapeMultiline } from '../events/text';
import { SYSTEM_TENANT } from '../tenants';
import { ANY_SUBJECT, type ContractFields, describeEnforcement, type EventPart, subjectOf } from './contract';
import { ContractDialog } from './contract-dialog';
import styles from './schemas.module.css';
import { useContract } from './use-contract';

interface ContractPanelProps {
  source: StreamRef;
  isEditing: boolean;
  onEditing: (isEditing: boolean) => void;
}

/** Shows a stream's owner, description and schema enforcement. */
export function ContractPanel({ source, isEditing, onEditing }: ContractPanelProps) {
  const query = useContract(source);
  const contract = query.data?.contract;
  const canManage = useHasPermission('manage-streams', `${source.tenant}/${source.stream}`);
  const canEdit = canManage && source.tenant !== SYSTEM_TENANT && contract !== undefined;
  return (
    <Panel
      title="Contract"
      headerExtra={
        canEdit && (
          <button type="button" onClick={() => onEditing(true)}>
            Edit contract…
          </button>
        )
      }
    >
      <StaleDataNotice query={query} />
      {contract !== undefined && contract.description !== '' && (
        <p className={styles.description} dir="auto">
          {escapeMultiline(contract.description)}
        </p>
      )}
      {contract !== undefined && (
        <DescriptionList
          rows={[
            ['Owner', <bdi key="owner">{escapeInvisible(contract.owner) || 'Not set'}</bdi>],
            ['Value subject', <SubjectLink key="value" source={source} contract={contract} part="value" />],
            ['Value enforcement', describeEnforcement(contract, 'value')],
            ['Key subject', <SubjectLink key="key" source={source} contract={contract} part="key" />],
            ['Key enforcement', describeEnforcement(contract, 'key')],
          ]}
        />
      )}
      {canEdit && isEditing && (
        <ContractDialog source={source} contract={contract} onClose={() => onEditing(false)} />
      )}
    </Panel>
  );
}

function SubjectLink({
  source,
  contract,
  part,
}: {
  source: StreamRef;
  contract: ContractFields;
  part: EventPart;
}) {
  const subject = subjectOf(contract, source.stream, part);
  if (subject === ANY_SUBJECT) return 'Any subject';
  return (
    <Link to="/streams/$tenant/$stream/schemas" params={source} search={{ part }}>
      <bdi dir="ltr">{escapeInvisible(subject)}</bdi>
    </Link>
  );
}
