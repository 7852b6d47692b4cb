// Shows the server's refusal of a change, or its consequences.

import type { DryRun } from '../api/dry-run';
import { type Consequence, Consequence_Kind } from '../gen/meridian/v1/dry_run_pb';
import { ErrorAlert } from './error-alert';

const KIND_NAMES: Partial<Record<Consequence_Kind, string>> = {
  [Consequence_Kind.DATA_ERASED]: 'Erases data',
  [Consequence_Kind.DATA_LEAVES_REGION]: 'Copies data to other regions',
  [Consequence_Kind.GUARANTEE_WEAKENED]: 'Weakens a guarantee',
  [Consequence_Kind.CLIENTS_STOPPED]: 'Stops clients',
  [Consequence_Kind.IRREVERSIBLE]: 'Irreversible',
};

export function Consequences({ consequences }: { consequences: readonly Consequence[] }) {
  if (consequences.length === 0) return null;
  return (
    <div className="notice stack" role="alert">
      {consequences.map(({ kind, message }) => (
        <p key={message}>
          <strong>{KIND_NAMES[kind] ?? 'Warning'}:</strong> {message}.
        </p>
      ))}
    </div>
  );
}

export function DryRunResult({ dryRun: { answer, isRevised } }: { dryRun: DryRun }) {
  if (answer === undefined || (answer.outcome === 'accepted' && answer.consequences.length === 0))
    return null;
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: a long list must be scrollable by keyboard
    <section className="dry-run stack tight" aria-label="Dry run" tabIndex={0}>
      {isRevised && <p role="alert">Nothing was changed, because the check now has a different result.</p>}
      {answer.outcome === 'refused' && (
        <>
          <p>This request would be rejected:</p>
          <ErrorAlert apiError={answer.error} />
        </>
      )}
      {answer.outcome === 'unchecked' && (
        <div className="notice stack" role="alert">
          <p>This change could not be checked, so its consequences are unknown. You can still submit it.</p>
          <p>The check failed with: {answer.error?.message || answer.error?.reason}</p>
        </div>
      )}
      <Consequences consequences={answer.consequences} />
    </section>
  );
}
