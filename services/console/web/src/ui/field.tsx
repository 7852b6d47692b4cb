import { type ReactNode, useId } from 'react';

interface FieldProps {
  label: string;
  /** Help text shown below the control. */
  hint?: ReactNode;
  /** A validation error, shown instead of the hint. */
  error?: string | undefined;
  /** Renders the control, given the attributes that link it to its label and hint. */
  children: (control: { id: string; 'aria-describedby': string; 'aria-invalid': boolean }) => ReactNode;
}

/** A control with its label: `<Field label="Name">{(control) => <input {...control} … />}</Field>`. */
export function Field({ label, hint, error, children }: FieldProps) {
  const id = useId();
  const notes = `${id}-notes`;
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children({ id, 'aria-describedby': notes, 'aria-invalid': error !== undefined })}
      <div id={notes} className="muted">
        {error === undefined ? hint : <span className="wrong">{error}</span>}
      </div>
    </div>
  );
}
