import type { ReactNode } from 'react';
import { Field } from './field';

interface ChoiceFieldProps<Value> {
  label: string;
  hint?: ReactNode;
  value: Value;
  /** Each option's value and label. */
  choices: readonly (readonly [value: Value, text: string])[];
  onChange: (value: Value) => void;
}

/** A labelled drop-down list. */
export function ChoiceField<Value extends string | number>(props: ChoiceFieldProps<Value>) {
  const { label, hint, value, choices, onChange } = props;
  return (
    <Field label={label} hint={hint}>
      {(control) => (
        <select
          {...control}
          value={value}
          onChange={({ target }) => {
            const selected = choices[target.selectedIndex];
            if (selected !== undefined) onChange(selected[0]);
          }}
        >
          {choices.map(([key, text]) => (
            <option key={key} value={key}>
              {text}
            </option>
          ))}
        </select>
      )}
    </Field>
  );
}
