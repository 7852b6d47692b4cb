import { Field } from '../ui/field';
import { TextField } from '../ui/text-field';
import {
  COMPACTION_TIMES,
  cleanupPolicy,
  describeTime,
  OPT_IN_LABEL,
  POLICY_LABEL,
  timeMs,
  withLabel,
} from './compaction';
import { labelsText, validLabels } from './settings';

/** Fields for the cleanup policy and log compaction. They edit the text of the labels field. */
export function CompactionFields({ value, onChange }: { value: string; onChange: (value: string) => void }) {
  const labels = validLabels(value);
  const set = (key: string, text: string) => onChange(labelsText(withLabel(labels, key, text.trim())));
  const policy = cleanupPolicy(labels);
  return (
    <>
      <Field
        label="Cleanup policy"
        hint="Compaction keeps only the latest event of each key. Retention limits apply with every policy."
      >
        {(control) => (
          <select {...control} value={policy} onChange={(event) => set(POLICY_LABEL, event.target.value)}>
            <option value="delete">Delete</option>
            <option value="compact">Compact</option>
            <option value="compact,delete">Compact and delete</option>
          </select>
        )}
      </Field>
      {policy !== 'delete' && (
        <>
          <Field
            label="Log compaction"
            hint="On by default, unless the stream was imported from Kafka, or created before the upgrade to release 0.4.0 was finalised."
          >
            {(control) => (
              <select
                {...control}
                value={labels[OPT_IN_LABEL] ?? ''}
                onChange={(event) => set(OPT_IN_LABEL, event.target.value)}
              >
                <option value="">Default</option>
                <option value="on">On</option>
                <option value="off">Off</option>
              </select>
            )}
          </Field>
          {COMPACTION_TIMES.map((time) => (
            <TextField
              key={time.key}
              label={`${time.name} (ms)`}
              hint={`${time.hint} Value: ${describeTime(labels, time)}.`}
              inputMode="numeric"
              error={
                timeMs(labels, time) === undefined
                  ? `Enter ${time.minMs} or more milliseconds, such as 3600000 for one hour.`
                  : undefined
              }
              value={labels[time.key] ?? ''}
              onChange={(text) => set(time.key, text)}
            />
          ))}
        </>
      )}
    </>
  );
}
