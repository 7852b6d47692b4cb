import { type FormEvent, type ReactNode, useId, useState } from 'react';
import type { RpcMutation } from '../api/calls';
import { type DryRun, needsTypedConfirmation } from '../api/dry-run';
import { CommandLine } from './command-line';
import { Dialog } from './dialog';
import { DryRunResult } from './dry-run-result';
import { ErrorAlert } from './error-alert';

export interface FormDialogProps {
  title: string;
  /** The label of the submit button. */
  verb: string;
  /** A description of the effect, and the form fields. */
  children: ReactNode;
  /** The equivalent CLI arguments, without `meridian`. Omit while the form is incomplete. */
  command?: readonly string[] | undefined;
  /** A line piped to the command. */
  input?: string | undefined;
  /** Text that the user must type to confirm an irreversible action. */
  confirm?: string | undefined;
  /** The server's check of the change. The form cannot be submitted before its answer, or after a refusal. */
  dryRun?: DryRun | undefined;
  /** Replaces a missing `confirm` if the dry run finds that data is erased or leaves a region. */
  objectName?: string;
  /** Shows the submit button in the danger colour. Defaults to whether `confirm` is set. */
  isDestructive?: boolean;
  /** Set to false to disable submission, if the form is incomplete. */
  isReady?: boolean;
  wide?: boolean;
  /** The state of the request that the form submits. */
  mutation: Pick<RpcMutation<never, never>, 'isBusy' | 'apiError'>;
  onSubmit: () => void;
  onClose: () => void;
}

/** A modal form with the equivalent CLI command, an optional typed confirmation and the request's error. */
export function FormDialog(props: FormDialogProps) {
  const {
    title,
    verb,
    children,
    command,
    input,
    dryRun,
    objectName = 'yes',
    confirm = needsTypedConfirmation(dryRun?.answer) ? objectName : undefined,
    isDestructive = confirm !== undefined,
    isReady = true,
    wide = false,
    mutation: { isBusy, apiError },
    onSubmit,
    onClose,
  } = props;
  const [inputText, setInputText] = useState('');
  const field = useId();
  const isConfirmed = confirm === undefined || inputText === confirm;
  const canSubmit = isReady && isConfirmed && !isBusy && (dryRun?.canSubmit ?? true);
  const refusal = dryRun?.answer?.outcome === 'refused' ? dryRun.answer.error : undefined;
  const submit = (event: FormEvent) => {
    event.preventDefault();
    if (!canSubmit) return;
    if (dryRun === undefined) onSubmit();
    else dryRun.submit(onSubmit);
  };
  return (
    <Dialog title={title} wide={wide} onClose={onClose}>
      <form className="stack" onSubmit={submit}>
        {children}
        {command !== undefined && (
          <div className="stack tight">
            <p className="muted">Equivalent CLI command:</p>
            <CommandLine words={command} input={input} />
          </div>
        )}
        {apiError?.message !== refusal?.message && <ErrorAlert apiError={apiError} />}
        <footer className="dialog-foot">
          {dryRun !== undefined && <DryRunResult dryRun={dryRun} />}
          {confirm !== undefined && (
            <div className="field">
              <label htmlFor={field}>
                This cannot be undone. Type <code className="name">{confirm}</code> to confirm.
              </label>
              <input
                id={field}
                value={inputText}
                autoComplete="off"
                spellCheck={false}
                onChange={(event) => setInputText(event.target.value)}
              />
            </div>
          )}
          <span className="muted" role="status">
            {dryRun?.isChecking && 'Checking…'}
          </span>
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          <button
            type="submit"
            className={isDestructive ? 'danger' : 'primary'}
            // Ignore the second click of a double click, which could repeat a request that has already
            // completed.
            onClick={(event) => event.detail > 1 && event.preventDefault()}
            disabled={!canSubmit}
          >
            {isBusy ? 'Working…' : verb}
          </button>
        </footer>
      </form>
    </Dialog>
  );
}
