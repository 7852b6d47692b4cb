import { useState } from 'react';
import type { SealInvoicesResponse } from '../../gen/meridian/v1/billing_pb';
import type { Metering } from '../../gen/meridian/v1/terms_pb';
import { pluralise } from '../../text/format';
import { ActionDialog } from '../../ui/action-dialog';
import { Dialog } from '../../ui/dialog';
import { ResultFooter } from '../../ui/result-footer';
import { Checkbox, ExclusionList, NameSelect } from '../components';
import { formatMoney } from '../decimal';
import { monthsSince } from '../months';
import { BILLING, REPLAY_OPTIONS, useOrganisations } from '../queries';
import { NumberLink } from './number-link';

interface SealDialogProps {
  metering: Metering;
  /** The preselected values. The defaults are all organisations and the previous month. */
  initial: { organisation?: string | undefined; month?: string | undefined };
  onClose: () => void;
}

/** Seals drafts into numbered invoices, and reports the organisations that were skipped. */
export function SealDialog({ metering, initial, onClose }: SealDialogProps) {
  const rated = useOrganisations()
    .rows.filter(({ rateCard }) => rateCard !== '')
    .map(({ name }) => name);
  const months = monthsSince(metering.sinceMs, Date.now());
  const [organisation, setOrganisation] = useState(initial.organisation);
  const [month = '', setMonth] = useState(initial.month ?? months[1] ?? months[0]);
  const [early, setEarly] = useState(false);
  const [done, setDone] = useState<SealInvoicesResponse>();
  if (done !== undefined) return <SealResultDialog done={done} onClose={onClose} />;
  return (
    <ActionDialog
      title="Seal invoices"
      verb="Seal"
      command={[
        'invoice',
        'seal',
        ...(organisation === undefined ? [] : [organisation]),
        '--month',
        month,
        ...(early ? ['--early'] : []),
      ]}
      confirm={month}
      method={BILLING.sealInvoices}
      callOptions={REPLAY_OPTIONS}
      request={{ month, organisation: organisation ?? '', early }}
      onSuccess={setDone}
      onClose={onClose}
    >
      <p>
        Sealing finalises a draft and assigns its invoice number. After that, the invoice and the prices for
        its month cannot change. To correct a sealed invoice, issue a credit note.
      </p>
      <div className="fields">
        <NameSelect
          label="Organisation"
          emptyText="all with a rate card"
          names={rated}
          value={organisation}
          onChange={setOrganisation}
        />
        <NameSelect label="Month" names={months} value={month} onChange={setMonth} />
      </div>
      <Checkbox isOn={early} onChange={setEarly}>
        Seal early, even if some usage windows of the month are still open. The remaining usage goes on the
        next invoice.
      </Checkbox>
    </ActionDialog>
  );
}

function SealResultDialog({
  done: { sealed, sealedBefore, leftOut },
  onClose,
}: {
  done: SealInvoicesResponse;
  onClose: () => void;
}) {
  return (
    <Dialog title={`${pluralise(sealed.length, 'invoice')} sealed`} onClose={onClose}>
      <div className="stack">
        {sealed.length > 0 && (
          <ul>
            {sealed.map(({ number, organisation, total, currency }) => (
              <li key={number}>
                <NumberLink number={number} /> for {organisation}: {formatMoney(total, currency)}
              </li>
            ))}
          </ul>
        )}
        {sealedBefore.length > 0 && <p>Already sealed: {sealedBefore.join(', ')}.</p>}
        <ExclusionList lines={leftOut} />
        <ResultFooter label="Done" isPrimary={false} hasInitialFocus={false} onClick={onClose} />
      </div>
    </Dialog>
  );
}
