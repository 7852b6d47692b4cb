import { useTopology } from '../cluster/use-topology';
import { StreamPriority } from '../gen/meridian/v1/streams_pb';
import { ChoiceField } from '../ui/choice-field';
import { type Placement, priorityName } from './placement';

/** Nodes below this feature level ignore the regions, priority and home of a stream. */
const PLACEMENT_FEATURE_LEVEL = 13;
const PRIORITIES = [StreamPriority.LOW, StreamPriority.NORMAL, StreamPriority.HIGH].map(
  (priority) => [priority, priorityName(priority)] as const,
);

/** Returns the cluster's regions, or none while a node could ignore a restriction. */
export function useSelectableRegions(): string[] {
  const { data } = useTopology();
  if (data === undefined || data.supportedFeatureLevel < PLACEMENT_FEATURE_LEVEL) return [];
  return data.regions.map(({ name }) => name);
}

interface RegionsFieldProps {
  hint: string;
  value: readonly string[];
  onChange: (value: string[]) => void;
}

/** Checkboxes for the regions that may store a stream or tenant. */
export function RegionsField({ hint, value, onChange }: RegionsFieldProps) {
  const regions = useSelectableRegions();
  if (regions.length === 0) return null;
  const toggle = (region: string, isChecked: boolean) =>
    onChange(regions.filter((name) => (name === region ? isChecked : value.includes(name))));
  return (
    <fieldset>
      <legend>Restrict to regions (data residency)</legend>
      {regions.map((region) => (
        <div key={region}>
          <label className="check">
            <input
              type="checkbox"
              checked={value.includes(region)}
              onChange={({ target }) => toggle(region, target.checked)}
            />
            Store in {region}
          </label>
        </div>
      ))}
      <p className="muted">{hint}</p>
    </fieldset>
  );
}

interface PlacementFieldsProps {
  value: Placement;
  onChange: (value: Placement) => void;
}

/** Fields for a stream's regions and priority. */
export function PlacementFields({ value, onChange }: PlacementFieldsProps) {
  if (useSelectableRegions().length === 0) return null;
  return (
    <>
      <RegionsField
        hint="Select none to store the stream in every region that its tenant may use. Clients must connect to a region that stores the stream. A later change can copy the stream to other shards."
        value={value.regions}
        onChange={(regions) => onChange({ ...value, regions })}
      />
      <ChoiceField
        label="Replication priority"
        hint="When a link between regions is saturated, streams with a higher priority are replicated first."
        value={value.priority}
        choices={PRIORITIES}
        onChange={(priority) => onChange({ ...value, priority })}
      />
    </>
  );
}
