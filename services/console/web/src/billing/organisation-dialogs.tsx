import { useNavigate } from '@tanstack/react-router';
import { useState } from 'react';
import { useRpcMutation } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import type { Organisation } from '../gen/meridian/v1/terms_pb';
import { ActionDialog } from '../ui/action-dialog';
import { FormDialog } from '../ui/form-dialog';
import { TextField } from '../ui/text-field';
import { Checkbox, LinesField, NameSelect } from './components';
import {
  EMPTY_SETTINGS,
  formOf,
  type OrganisationForm,
  organisationArgs,
  parseOrganisationForm,
} from './forms';
import { BILLING, useCards } from './queries';

/**
 * Creates or edits an organisation. An edit expects the version that filled the form, so it cannot overwrite
 * a concurrent change.
 */
export function OrganisationDialog({
  present: current,
  onClose,
}: {
  present?: Organisation;
  onClose: () => void;
}) {
  const put = useRpcMutation(BILLING.putOrganisation);
  const cards = useCards().rows.map((card) => card.name);
  const [before, setBefore] = useState(current);
  const [name, setName] = useState(current?.name ?? '');
  const [form, setForm] = useState(formOf(current ?? EMPTY_SETTINGS));
  const { terms, errors } = parseOrganisationForm(form, before ?? EMPTY_SETTINGS);
  const args = terms && organisationArgs(before ?? EMPTY_SETTINGS, terms);
  const isReady = args !== undefined && name !== '' && (before === undefined || args.length > 0);
  const request = { organisation: { name, ...terms }, expectedVersion: before?.version ?? 0n };
  const dryRun = useDryRun(isReady ? [propose(BILLING.putOrganisation, request)] : []);
  const field = (key: keyof OrganisationForm) => ({
    value: form[key],
    error: errors[key],
    onChange: (to: string) => setForm({ ...form, [key]: to }),
  });
  const reload = () => {
    setBefore(current);
    setForm(formOf(current ?? EMPTY_SETTINGS));
    put.reset();
  };
  return (
    <FormDialog
      title={before ? `Edit organisation ${name}` : 'Create organisation'}
      verb={before ? 'Save' : 'Create'}
      command={isReady ? ['organisation', before ? 'update' : 'create', name, ...args] : undefined}
      dryRun={dryRun}
      mutation={put}
      onSubmit={() => put.run(request, onClose)}
      onClose={onClose}
    >
      <div className="fields">
        {before === undefined && (
          <TextField
            label="Name"
            hint="Cannot be changed later."
            isRequired
            value={name}
            onChange={setName}
          />
        )}
        <TextField
          label="Name on invoices"
          hint="Defaults to the organisation name."
          {...field('displayName')}
        />
        <NameSelect
          label="Rate card"
          emptyText="none (usage is not priced)"
          names={cards}
          value={form.rateCard || undefined}
          onChange={(to) => setForm({ ...form, rateCard: to ?? '' })}
        />
      </div>
      <div className="fields">
        <LinesField
          label="Tenants"
          hint="One per line. Their usage is billed to this organisation starting today."
          {...field('tenants')}
        />
        <LinesField
          label="Owners"
          hint="For example, user:ada@example.com. Owners can view invoices and manage budgets."
          {...field('owners')}
        />
        <LinesField
          label="Labels"
          hint="One KEY=VALUE per line. These apply to all tenants of the organisation."
          {...field('labels')}
        />
        <LinesField
          label="Tenant labels"
          hint="One TENANT:KEY=VALUE per line. These override the organisation's labels."
          {...field('tenantLabels')}
        />
      </div>
      {current?.version !== before?.version && !put.isBusy && (
        <p className="notice row" role="status">
          Another user changed this organisation while you were editing it.
          <button type="button" className="small" onClick={reload}>
            Discard my changes and reload
          </button>
        </p>
      )}
    </FormDialog>
  );
}

export function DeleteOrganisationDialog({ name, onClose }: { name: string; onClose: () => void }) {
  const navigate = useNavigate();
  const [force, setForce] = useState(false);
  return (
    <ActionDialog
      title={`Delete organisation ${name}`}
      verb="Delete permanently"
      command={['organisation', 'delete', name, ...(force ? ['--force'] : [])]}
      confirm={name}
      method={BILLING.deleteOrganisation}
      request={{ name, force }}
      onSuccess={() => void navigate({ to: '/billing/organisations' })}
      onClose={onClose}
    >
      <p>
        The organisation's budgets are also deleted. Its tenants and invoices are not. An organisation with
        uninvoiced costs can be deleted only by force.
      </p>
      <Checkbox isOn={force} onChange={setForce}>
        Force deletion. Uninvoiced costs will never be billed.
      </Checkbox>
    </ActionDialog>
  );
}
