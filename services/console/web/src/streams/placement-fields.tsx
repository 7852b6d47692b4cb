import { formatList } from '../cluster/node-names';
import { useTopology } from '../cluster/use-topology';
import { StreamPriority, type StreamRegion, StreamRegion_State } from '../gen/meridian/v1/streams_pb';
import { ChoiceField } from '../ui/choice-field';
import { type Placement, priorityName, regionsIn } from './placement';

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
  /** The regions of the existing stream or tenant. */
  current?: readonly StreamRegion[] | undefined;
  value: readonly string[];
  onChange: (value: string[]) => void;
}

/** Checkboxes for the regions that may store a stream or tenant. */
export function RegionsField({ hint, current = [], value, onChange }: RegionsFieldProps) {
  const regions = useSelectableRegions();
  const erased = regionsIn(current, StreamRegion_State.ERASING, StreamRegion_State.ERASED);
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
              disabled={erased.includes(region)}
              onChange={({ target }) => toggle(region, target.checked)}
            />
            Store in {region}
            {erased.includes(region) && ' (removed earlier; cannot be added again)'}
          </label>
        </div>
      ))}
      <p className="muted">{hint}</p>
    </fieldset>
  );
}

interface PlacementFieldsProps {
  current?: readonly StreamRegion[];
  value: Placement;
  onChange: (value: Placement) => void;
}

/** Fields for a stream's regions and priority. */
export function PlacementFields({ current, value, onChange }: PlacementFieldsProps) {
  if (useSelectableRegions().length === 0) return null;
  return (
    <>
      <RegionsField
        hint="Select none to store the stream in every region that its tenant may use. Clients must connect to a region that stores the stream. Only a stream that is created with regions, or with a low or high priority, can change these two settings later."
        current={current}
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

/** Warns that regions will erase their copy. */
export function ErasureWarning({ regions }: { regions: readonly string[] }) {
  if (regions.length === 0) return null;
  return (
    <p role="status">
      The copy in {formatList(regions)} will be erased, after the remaining regions have received all its
      events. Regional groups and queues there end. A removed region cannot be added again.
    </p>
  );
}
