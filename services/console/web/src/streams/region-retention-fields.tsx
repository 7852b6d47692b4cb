import { useTopology } from '../cluster/use-topology';
import { TextField } from '../ui/text-field';
import type { OverrideForm, OverrideForms } from './region-retention';
import { ageError, sizeError } from './retention';

interface RegionRetentionFieldsProps {
  value: OverrideForms;
  onChange: (value: OverrideForms) => void;
}

/** Fields for per-region retention overrides. */
export function RegionRetentionFields({ value, onChange }: RegionRetentionFieldsProps) {
  const known = useTopology().data?.regions.map(({ name }) => name) ?? [];
  const regions = [...new Set([...known, ...value.keys()])];
  const put = (region: string, regionOverride: OverrideForm | undefined) => {
    const changed = new Map(value);
    if (regionOverride === undefined) changed.delete(region);
    else changed.set(region, regionOverride);
    onChange(changed);
  };
  if (regions.length === 0) return null;
  return (
    <fieldset>
      <legend>Per-region retention overrides</legend>
      {regions.map((region) => {
        const regionOverride = value.get(region);
        return (
          <div key={region}>
            <label className="check">
              <input
                type="checkbox"
                checked={regionOverride !== undefined}
                onChange={({ target }) => put(region, target.checked ? { age: '', size: '' } : undefined)}
              />
              {region}
            </label>
            {regionOverride !== undefined && (
              <div className="fields">
                <TextField
                  label={`Retention time in ${region}`}
                  hint="For example 1d. Enter “unlimited” for no limit."
                  placeholder="stream default"
                  error={ageError(regionOverride.age, true)}
                  value={regionOverride.age}
                  onChange={(age) => put(region, { ...regionOverride, age })}
                />
                <TextField
                  label={`Retention size in ${region}`}
                  hint="Per lane. For example 1GiB. Enter “unlimited” for no limit."
                  placeholder="stream default"
                  error={sizeError(regionOverride.size, true)}
                  value={regionOverride.size}
                  onChange={(size) => put(region, { ...regionOverride, size })}
                />
              </div>
            )}
          </div>
        );
      })}
    </fieldset>
  );
}
