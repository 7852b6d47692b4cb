import { ChoiceField } from '../../ui/choice-field';
import { TextField } from '../../ui/text-field';
import { formErrors, type QueueForm } from './queues';

interface QueueFieldsProps {
  form: QueueForm;
  /** The stream used if the dead-letter field is empty. */
  defaultDeadLetterStream: string;
  onChange: (form: QueueForm) => void;
}

/** The form fields for a work queue's settings. */
export function QueueFields({ form, defaultDeadLetterStream, onChange }: QueueFieldsProps) {
  const errors = formErrors(form);
  const set = (change: Partial<QueueForm>) => onChange({ ...form, ...change });
  return (
    <>
      <TextField
        label="Lease duration"
        hint="If a worker does not respond within this time, the event goes to another worker. From 1s to 12h."
        error={errors.lease}
        value={form.lease}
        onChange={(lease) => set({ lease })}
      />
      <TextField
        label="Maximum attempts"
        hint="After this many failed attempts, the event moves to the dead-letter queue."
        inputMode="numeric"
        error={errors.tries}
        value={form.tries}
        onChange={(tries) => set({ tries })}
      />
      <TextField
        label="Initial retry delay"
        hint="The delay doubles with each retry, up to 15m."
        error={errors.retryAfter}
        value={form.retryAfter}
        onChange={(retryAfter) => set({ retryAfter })}
      />
      <TextField
        label="Delivery delay"
        hint="How long each event waits before its first delivery, for example 30s. Leave empty for no delay."
        placeholder="none"
        error={errors.delay}
        value={form.delay}
        onChange={(delay) => set({ delay })}
      />
      <TextField
        label="Dead-letter stream"
        hint="Created automatically if it does not exist."
        placeholder={defaultDeadLetterStream}
        value={form.deadLetters}
        onChange={(deadLetters) => set({ deadLetters })}
      />
      <ChoiceField
        label="Ordering"
        value={form.isOrdered ? 'ordered' : 'free'}
        choices={[
          ['free', 'Unordered: events with the same key can run in parallel'],
          ['ordered', 'By key: events with the same key run one at a time'],
        ]}
        onChange={(order) => set({ isOrdered: order === 'ordered' })}
      />
    </>
  );
}
