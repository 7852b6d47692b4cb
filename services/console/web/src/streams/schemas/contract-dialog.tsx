import { useState } from 'react';
import { SchemaService, type StreamContract } from '../../gen/meridian/v1/schemas_pb';
import { ActionDialog } from '../../ui/action-dialog';
import { ChoiceField } from '../../ui/choice-field';
import { Field } from '../../ui/field';
import { TextField } from '../../ui/text-field';
import type { StreamRef } from '../events/subscription';
import { useTenantArgs } from '../tenants';
import { type ContractFields, contractArgs, ENFORCEMENT_CHOICES } from './contract';

const PARTS = [
  ['value', 'Value'],
  ['key', 'Key'],
] as const;

interface ContractDialogProps {
  source: StreamRef;
  contract: StreamContract;
  onClose: () => void;
}

/** Edits a stream's contract. Fields that the user does not edit follow changes by others. */
export function ContractDialog({ source, contract, onClose }: ContractDialogProps) {
  const [edits, setEdits] = useState<Partial<ContractFields>>({});
  const edit = (to: Partial<ContractFields>) => setEdits((before) => ({ ...before, ...to }));
  const draft = { ...contract, ...edits };
  const args = contractArgs(edits);
  const tenantArgs = useTenantArgs(source.tenant);
  return (
    <ActionDialog
      title={`Edit the contract of ${source.stream}`}
      verb="Save"
      method={SchemaService.method.putStreamContract}
      request={{ stream: source, contract: draft }}
      command={args.length === 0 ? undefined : ['schema', 'contract', source.stream, ...args, ...tenantArgs]}
      isReady={args.length > 0}
      onClose={onClose}
    >
      <p>
        Enforcement applies to new events in all regions. Events that violate it are rejected, unless you
        select Report only.
      </p>
      <TextField
        label="Owner"
        hint="The team or person to contact."
        value={draft.owner}
        onChange={(owner) => edit({ owner })}
        hasInitialFocus
      />
      <Field label="Description">
        {(control) => (
          <textarea
            {...control}
            rows={3}
            value={draft.description}
            onChange={({ target }) => edit({ description: target.value })}
          />
        )}
      </Field>
      {PARTS.map(([part, name]) => (
        <div key={part} className="fields">
          <ChoiceField
            label={`${name} enforcement`}
            value={draft[`${part}Enforcement`]}
            choices={ENFORCEMENT_CHOICES}
            onChange={(to) => edit({ [`${part}Enforcement`]: to })}
          />
          <TextField
            label={`${name} subject`}
            hint="* accepts every subject."
            placeholder={`${source.stream}-${part}`}
            value={draft[`${part}Subject`]}
            onChange={(to) => edit({ [`${part}Subject`]: to })}
          />
        </div>
      ))}
      <label className="check">
        <input
          type="checkbox"
          checked={draft.reportOnly}
          onChange={({ target }) => edit({ reportOnly: target.checked })}
        />
        Report only: count violations, but accept the events
      </label>
    </ActionDialog>
  );
}
