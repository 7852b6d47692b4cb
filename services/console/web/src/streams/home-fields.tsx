import { useTopology } from '../cluster/use-topology';
import { ChoiceField } from '../ui/choice-field';
import { type Home, KIND_NAMES, kindOf, NO_HOME, type StreamKind } from './home';
import { useSelectableRegions } from './placement-fields';

const KINDS = (['ordinary', 'home', 'ordered'] as const).map((kind) => [kind, KIND_NAMES[kind]] as const);
const KIND_HINTS: Record<StreamKind, string> = {
  ordinary: 'Every region writes, and events from different regions have no fixed order.',
  home: 'One region writes, and the order and Kafka offsets are the same everywhere.',
  ordered:
    'Every region writes, and the order and Kafka offsets are the same everywhere. Consumers wait for a majority of the regions. Two regions need a witness.',
};

/** Fields for the kind and the home of a new stream. */
export function HomeFields({ value, onChange }: { value: Home; onChange: (value: Home) => void }) {
  const regions = useSelectableRegions();
  const localRegion = useTopology().data?.region;
  const [firstRegion] = regions;
  if (firstRegion === undefined) return null;
  const kind = kindOf(value);
  const region = value.region || (regions.find((name) => name === localRegion) ?? firstRegion);
  return (
    <>
      <ChoiceField
        label="Kind"
        hint={`${KIND_HINTS[kind]} A home or ordered stream cannot become ordinary later.`}
        value={kind}
        choices={KINDS}
        onChange={(to) =>
          onChange(to === 'ordinary' ? NO_HOME : { ...NO_HOME, region, globalOrder: to === 'ordered' })
        }
      />
      {kind !== 'ordinary' && (
        <ChoiceField
          label="Home region"
          hint={
            kind === 'ordered'
              ? 'The home proposes the order, and fails over automatically.'
              : 'The home writes the stream. You can move it later.'
          }
          value={value.region}
          choices={regions.map((name) => [name, name] as const)}
          onChange={(to) => onChange({ ...value, region: to })}
        />
      )}
      {kind === 'home' && (
        <AutomaticFailoverField
          value={value.automaticFailover}
          onChange={(automaticFailover) => onChange({ ...value, automaticFailover })}
        />
      )}
    </>
  );
}

export function AutomaticFailoverField({
  value,
  onChange,
}: {
  value: boolean;
  onChange: (value: boolean) => void;
}) {
  return (
    <label className="check">
      <input type="checkbox" checked={value} onChange={({ target }) => onChange(target.checked)} />
      Fail over automatically (requires three regions or witnesses)
    </label>
  );
}
