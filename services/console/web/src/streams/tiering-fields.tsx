import { useState } from 'react';
import { TextField } from '../ui/text-field';
import { withLabel } from './compaction';
import { labelsText, validLabels } from './settings';
import { isLimitValid, LOCAL_LIMITS, type LocalLimit, limitLabel, limitText } from './tiering';

interface TextProps {
  value: string;
  onChange: (value: string) => void;
}

/** Fields for the local retention. They edit the text of the labels field. */
export function TieringFields({ value, onChange }: TextProps) {
  const labels = validLabels(value);
  return LOCAL_LIMITS.map((limit) => (
    <LimitField
      key={limit.key}
      limit={limit}
      value={labels[limit.key] ?? ''}
      onChange={(label) => onChange(labelsText(withLabel(labels, limit.key, label)))}
    />
  ));
}

function LimitField({ limit, value, onChange }: TextProps & { limit: LocalLimit }) {
  // Keep the user's spelling until the label changes in another way.
  const [typed, setTyped] = useState('');
  return (
    <TextField
      label={limit.name}
      hint={limit.hint}
      error={isLimitValid(value) ? undefined : limit.error}
      value={limitLabel(limit, typed) === value ? typed : limitText(limit, value)}
      onChange={(text) => {
        setTyped(text);
        onChange(limitLabel(limit, text));
      }}
    />
  );
}
