import { type ReactNode, useId } from 'react';
import { Field } from './field';

interface TextFieldProps {
  label: string;
  hint?: ReactNode;
  error?: string | undefined;
  value: string;
  onChange: (value: string) => void;
  /** Autocomplete suggestions. Other values can be typed too. */
  suggestions?: readonly string[] | undefined;
  /** Focuses the field when its dialog opens. */
  hasInitialFocus?: boolean;
  isRequired?: boolean;
  placeholder?: string;
  inputMode?: 'text' | 'numeric';
}

/** A labelled single-line text input. */
export function TextField(props: TextFieldProps) {
  const {
    label,
    hint,
    error,
    value,
    onChange,
    suggestions,
    hasInitialFocus,
    isRequired,
    placeholder,
    inputMode,
  } = props;
  const list = useId();
  return (
    <Field label={label} hint={hint} error={error}>
      {(control) => (
        <>
          <input
            {...control}
            data-first={hasInitialFocus}
            required={isRequired}
            placeholder={placeholder}
            inputMode={inputMode}
            list={suggestions === undefined ? undefined : list}
            autoComplete="off"
            spellCheck={false}
            value={value}
            onChange={(event) => onChange(event.target.value)}
          />
          {suggestions !== undefined && (
            <datalist id={list}>
              {suggestions.map((name) => (
                <option key={name}>{name}</option>
              ))}
            </datalist>
          )}
        </>
      )}
    </Field>
  );
}
