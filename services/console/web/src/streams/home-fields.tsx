import { ChoiceField } from '../ui/choice-field';
import type { Home } from './home';
import { useSelectableRegions } from './placement-fields';

/** Fields for the home of a new stream. */
export function HomeFields({ value, onChange }: { value: Home; onChange: (value: Home) => void }) {
  const regions = useSelectableRegions();
  if (regions.length === 0) return null;
  return (
    <>
      <ChoiceField
        label="Home region"
        hint="A home stream is written by one region, and has the same order and Kafka offsets everywhere. You can move the home later, but cannot add or remove it."
        value={value.region}
        choices={[['', 'None (every region writes)'], ...regions.map((name) => [name, name] as const)]}
        onChange={(region) => onChange({ ...value, region })}
      />
      {value.region !== '' && (
        <label className="check">
          <input
            type="checkbox"
            checked={value.automaticFailover}
            onChange={({ target }) => onChange({ ...value, automaticFailover: target.checked })}
          />
          Fail over automatically (requires three regions or witnesses)
        </label>
      )}
    </>
  );
}
