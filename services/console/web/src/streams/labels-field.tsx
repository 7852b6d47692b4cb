import { Field } from '../ui/field';
import { parseLabels } from './settings';

/** A field for labels, one KEY=VALUE per line. */
export function LabelsField({ value, onChange }: { value: string; onChange: (value: string) => void }) {
  const read = parseLabels(value);
  return (
    <Field label="Labels" hint="One KEY=VALUE per line." error={typeof read === 'string' ? read : undefined}>
      {(control) => (
        <textarea
          {...control}
          rows={3}
          spellCheck={false}
          value={value}
          onChange={(event) => onChange(event.target.value)}
        />
      )}
    </Field>
  );
}
