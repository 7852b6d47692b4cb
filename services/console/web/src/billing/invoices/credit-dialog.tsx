import { useNavigate } from '@tanstack/react-router';
import { useState } from 'react';
import type { Invoice } from '../../gen/meridian/v1/invoice_pb';
import { ActionDialog } from '../../ui/action-dialog';
import { ChoiceField } from '../../ui/choice-field';
import { TextField } from '../../ui/text-field';
import { formatMoney, parseDecimal } from '../decimal';
import { option } from '../forms';
import { BILLING } from '../queries';

/** Issues a credit note for all or part of an invoice. */
export function CreditDialog({
  invoice: { number, lines, currency },
  onClose,
}: {
  invoice: Invoice;
  onClose: () => void;
}) {
  const navigate = useNavigate();
  const [line, setLine] = useState(0);
  const [amount, setAmount] = useState('');
  const [reason, setReason] = useState('');
  const isReady = reason.trim() !== '';
  const args = [
    ...option('--reason', reason),
    ...(line > 0 ? ['--line', String(line)] : []),
    ...(amount === '' ? [] : ['--amount', amount]),
  ];
  const choices = lines
    .filter((entry) => parseDecimal(entry.amount) > 0n)
    .map(
      (entry) =>
        [
          entry.number,
          `line ${entry.number}: ${entry.description}, ${formatMoney(entry.amount, currency)}`,
        ] as const,
    );
  return (
    <ActionDialog
      title={`Credit note for ${number}`}
      verb="Issue credit note"
      command={isReady ? ['invoice', 'credit', number, ...args] : undefined}
      confirm={number}
      isReady={isReady}
      method={BILLING.createCreditNote}
      request={{ invoice: number, line, amount, reason }}
      onSuccess={({ creditNote }) =>
        void navigate({
          to: '/billing/invoices/$number',
          params: { number: creditNote?.number ?? number },
        })
      }
      onClose={onClose}
    >
      <p>The invoice does not change. The credit note gets its own number.</p>
      <ChoiceField
        label="Apply to"
        value={line}
        choices={[[0, 'the whole invoice'], ...choices]}
        onChange={setLine}
      />
      <TextField
        label="Amount"
        hint={`In ${currency}. Leave empty to credit the full remaining amount.`}
        value={amount}
        onChange={setAmount}
      />
      <TextField
        label="Reason"
        hint="Printed on the credit note."
        isRequired
        value={reason}
        onChange={setReason}
      />
    </ActionDialog>
  );
}
