import { TextField } from '../ui/text-field';
import { minRegionsError } from './min-regions';

/** A field for the number of regions that must store an event before it is acknowledged. */
export function MinRegionsField({ value, onChange }: { value: string; onChange: (value: string) => void }) {
  return (
    <TextField
      label="Minimum regions for acknowledgement"
      hint="An event is acknowledged only after this many regions have stored it, including the region that received it. Publishers can request more regions, but not fewer. Leave empty to let publishers decide."
      placeholder="set by the publisher"
      inputMode="numeric"
      error={minRegionsError(value)}
      value={value}
      onChange={onChange}
    />
  );
}
