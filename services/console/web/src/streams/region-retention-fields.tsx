import { useTopology } from '../cluster/use-topology';
import { TextField } from '../ui/text-field';
import type { OwnText, OwnTexts } from './region-retention';
import { ageError, sizeError } from './retention';

interface RegionRetentionFieldsProps {
  value: OwnTexts;
  onChange: (value: OwnTexts) => void;
}

/** Which regions keep longer or shorter, more or less, than the others. */
export function RegionRetentionFields({ value, onChange }: RegionRetentionFieldsProps) {
  const known = useTopology().data?.regions.map(({ name }) => name) ?? [];
  const regions = [...new Set([...known, ...value.keys()])];
  const put = (region: string, own: OwnText | undefined) => {
    const changed = new Map(value);
    if (own === undefined) changed.delete(region);
    else changed.set(region, own);
    onChange(changed);
  };
  if (regions.length === 0) return null;
  return (
    <fieldset>
      <legend>Regions with a retention of their own</legend>
      {regions.map((region) => {
        const own = value.get(region);
        return (
          <div key={region}>
            <label className="check">
              <input
                type="checkbox"
                checked={own !== undefined}
                onChange={({ target }) => put(region, target.checked ? { age: '', size: '' } : undefined)}
              />
              {region}
            </label>
            {own !== undefined && (
              <div className="fields">
                <TextField
                  label={`Keep events in ${region} for`}
                  hint="As 1d, or forever."
                  placeholder="as the others"
                  error={ageError(own.age, true)}
                  value={own.age}
                  onChange={(age) => put(region, { ...own, age })}
                />
                <TextField
                  label={`Keep in ${region} at most`}
                  hint="Of a lane, as 1GiB, or all."
                  placeholder="as the others"
                  error={sizeError(own.size, true)}
                  value={own.size}
                  onChange={(size) => put(region, { ...own, size })}
                />
              </div>
            )}
          </div>
        );
      })}
    </fieldset>
  );
}
