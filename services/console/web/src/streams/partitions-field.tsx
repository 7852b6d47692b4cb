import { wholeNumberError } from '../text/format';
import { Field } from '../ui/field';

interface PartitionsFieldProps {
  value: string;
  onChange: (value: string) => void;
}

export function PartitionsField({ value, onChange }: PartitionsFieldProps) {
  return (
    <Field
      label="Partitions"
      hint="Events with the same key go to the same partition and stay in order. You can add partitions later, but not remove them."
      error={wholeNumberError(value)}
    >
      {(control) => (
        <input
          {...control}
          type="number"
          required
          value={value}
          onChange={(event) => onChange(event.target.value)}
        />
      )}
    </Field>
  );
}
