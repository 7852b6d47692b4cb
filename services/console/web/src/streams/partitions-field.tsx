import { Field } from '../ui/field';
import { MAX_PARTITIONS, partitionsError } from './settings';

interface PartitionsFieldProps {
  value: string;
  /** The current partition count, which cannot be reduced. */
  min?: number;
  onChange: (value: string) => void;
}

export function PartitionsField({ value, min = 1, onChange }: PartitionsFieldProps) {
  return (
    <Field
      label="Partitions"
      hint="Events with the same key go to the same partition and stay in order. You can add partitions later, but not remove them."
      error={partitionsError(value, min)}
    >
      {(control) => (
        <input
          {...control}
          type="number"
          min={min}
          max={MAX_PARTITIONS}
          required
          value={value}
          onChange={(event) => onChange(event.target.value)}
        />
      )}
    </Field>
  );
}
