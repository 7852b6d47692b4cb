import { useState } from 'react';
import { TopologyService } from '../gen/meridian/v1/topology_pb';
import { TimeField } from '../streams/events/time-field';
import { ActionDialog } from '../ui/action-dialog';
import { ChoiceField } from '../ui/choice-field';
import { TextField } from '../ui/text-field';
import { foundersError, planRegion, type RegionForm } from './add-region';

type Kind = 'all' | 'recent' | 'witness';

/** Adds a region or a witness to the cluster. */
export default function AddRegionDialog({ onClose }: { onClose: () => void }) {
  const [name, setName] = useState('');
  const [founders, setFounders] = useState('');
  const [kind, setKind] = useState<Kind>('all');
  const [from, setFrom] = useState<string | undefined>(() => `${new Date().toISOString().slice(0, 19)}Z`);
  const form: RegionForm = {
    name,
    founders,
    isWitness: kind === 'witness',
    from: kind === 'recent' ? from : undefined,
  };
  const plan = kind === 'recent' && from === undefined ? undefined : planRegion(form);
  return (
    <ActionDialog
      title="Add region"
      verb="Add region"
      command={plan?.command}
      objectName={name}
      method={TopologyService.method.addRegion}
      request={plan?.request}
      onClose={onClose}
    >
      <p>Existing nodes keep running. After you add the region, do this on each of its machines:</p>
      <ol>
        <li>
          Create <code>node.toml</code> with the cluster’s unchanged <code>[cluster]</code> section. Under{' '}
          <code>[node]</code>, set the node’s ID, the region’s name and the advertised addresses.
        </li>
        <li>
          Run <code>meridian format</code>, <code>meridian node add</code> and <code>meridian serve</code>,
          each with <code>--config node.toml</code>.
        </li>
      </ol>
      <TextField
        label="Name"
        hint="Cannot be changed, or reused after the region is removed."
        hasInitialFocus
        value={name}
        onChange={(to) => setName(to.trim())}
      />
      <TextField
        label="Node IDs"
        hint="The region’s first nodes. The IDs must never have been used in this cluster."
        error={foundersError(form)}
        value={founders}
        onChange={setFounders}
      />
      <ChoiceField<Kind>
        label="Events to copy"
        hint={kind === 'witness' ? 'A witness is one node that only votes on catalog changes.' : undefined}
        value={kind}
        choices={[
          ['all', 'All events'],
          ['recent', 'Events from a given time'],
          ['witness', 'None (witness)'],
        ]}
        onChange={setKind}
      />
      {kind === 'recent' && (
        <TimeField
          label="Copy from"
          ms={from === undefined ? undefined : Date.parse(from)}
          onChange={setFrom}
        />
      )}
    </ActionDialog>
  );
}
