import { useNavigate } from '@tanstack/react-router';
import { useState } from 'react';
import { useAct } from '../api/calls';
import type { Organisation } from '../gen/meridian/v1/terms_pb';
import { nameError } from '../streams/settings';
import { ActionDialog } from '../ui/action-dialog';
import { TextField } from '../ui/text-field';
import { formOf, NO_TERMS, readTerms, type TermsForm, termsWords } from './forms';
import { Check, LinesField, NameChoice } from './parts';
import { BILLING, useCards, useMetering } from './reads';

/** Makes one, or changes it. A change is of the version that the fields were filled from: nobody else's is overwritten. */
export function OrganisationDialog({ present, onClose }: { present?: Organisation; onClose: () => void }) {
  const put = useAct(BILLING.putOrganisation);
  const cards = useCards().rows.map((card) => card.name);
  const { data: metering } = useMetering();
  const [before, setBefore] = useState(present);
  const [name, setName] = useState(present?.name ?? '');
  const [form, setForm] = useState(formOf(present ?? NO_TERMS));
  const { terms, errors } = readTerms(form, before ?? NO_TERMS);
  const words = terms && termsWords(before ?? NO_TERMS, terms);
  const isReady =
    words !== undefined &&
    name !== '' &&
    nameError(name) === undefined &&
    (before === undefined || words.length > 0);
  const field = (of: keyof TermsForm) => ({
    value: form[of],
    error: errors[of],
    onChange: (to: string) => setForm({ ...form, [of]: to }),
  });
  const readAnew = () => {
    setBefore(present);
    setForm(formOf(present ?? NO_TERMS));
    put.reset();
  };
  return (
    <ActionDialog
      title={before ? `Change organisation ${name}` : 'New organisation'}
      verb={before ? 'Change it' : 'Create it'}
      command={isReady ? ['organisation', before ? 'update' : 'create', name, ...words] : undefined}
      isReady={isReady}
      act={put}
      onRun={() =>
        put.run({ organisation: { name, ...terms }, expectedVersion: before?.version ?? 0n }, onClose)
      }
      onClose={onClose}
    >
      <div className="fields">
        {before === undefined && (
          <TextField
            label="Name"
            hint="It never changes."
            error={nameError(name)}
            isRequired
            value={name}
            onChange={setName}
          />
        )}
        <TextField label="Name on invoices" hint="Empty: its name." {...field('displayName')} />
        <NameChoice
          label="Rate card"
          none="none: no prices"
          names={cards}
          value={form.rateCard || undefined}
          onChange={(to) => setForm({ ...form, rateCard: to ?? '' })}
        />
      </div>
      <div className="fields">
        <LinesField
          label="Tenants"
          hint="One a line. Each is billed here from today on."
          {...field('tenants')}
        />
        <LinesField
          label="Owners"
          hint="As user:ada@example.com. They see its bills, and set its budgets."
          {...field('owners')}
        />
        <LinesField label="Labels" hint="KEY=VALUE a line, for all its tenants." {...field('labels')} />
        <LinesField
          label="Labels of tenants"
          hint="TENANT:KEY=VALUE a line. They go before the others."
          {...field('tenantLabels')}
        />
      </div>
      {metering !== undefined && metering.metering === undefined && (
        <p className="old">The first organisation begins metering, for good, with windows of an hour.</p>
      )}
      {present?.version !== before?.version && !put.isBusy && (
        <p className="old row" role="status">
          Somebody has changed it meanwhile.
          <button type="button" className="small" onClick={readAnew}>
            Begin anew with what it is now
          </button>
        </p>
      )}
    </ActionDialog>
  );
}

export function DeleteOrganisationDialog({ name, onClose }: { name: string; onClose: () => void }) {
  const remove = useAct(BILLING.deleteOrganisation);
  const navigate = useNavigate();
  const [force, setForce] = useState(false);
  return (
    <ActionDialog
      title={`Delete organisation ${name}`}
      verb="Delete it for ever"
      command={['organisation', 'delete', name, ...(force ? ['--force'] : [])]}
      confirm={name}
      act={remove}
      onRun={() => remove.run({ name, force }, () => void navigate({ to: '/billing/organisations' }))}
      onClose={onClose}
    >
      <p>
        Its budgets go too; its tenants and invoices stay. It is refused while it has cost that no invoice
        bills.
      </p>
      <Check isOn={force} onChange={setForce}>
        Delete it even so: that cost is never billed
      </Check>
    </ActionDialog>
  );
}
