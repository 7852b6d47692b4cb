import { TextField } from '../ui/text-field';
import { ageError, sizeError } from './retention';

interface RetentionFieldsProps {
  age: string;
  onAge: (age: string) => void;
  size: string;
  onSize: (size: string) => void;
}

/** Fields for the retention time and the retention size per lane. */
export function RetentionFields({ age, onAge, size, onSize }: RetentionFieldsProps) {
  return (
    <>
      <TextField
        label="Retention time"
        hint="Measured from when the cluster received the event, for example 7d, 36h or 90m. Leave empty for no limit."
        placeholder="unlimited"
        error={ageError(age)}
        value={age}
        onChange={onAge}
      />
      <TextField
        label="Retention size"
        hint="Limit per lane (one region's events in one partition), for example 10GiB. Leave empty for no limit."
        placeholder="unlimited"
        error={sizeError(size)}
        value={size}
        onChange={onSize}
      />
    </>
  );
}
