import { useState } from 'react';
import { useRpcMutation } from '../../api/calls';
import type { CheckInvoiceResponse } from '../../gen/meridian/v1/billing_pb';
import type { Invoice } from '../../gen/meridian/v1/invoice_pb';
import { pluralise } from '../../text/format';
import { CommandLine } from '../../ui/command-line';
import { ErrorAlert } from '../../ui/error-alert';
import { Panel } from '../../ui/page';
import { StatusBadge } from '../../ui/status-badge';
import { BILLING, REPLAY_OPTIONS } from '../queries';

/** Verifies a sealed invoice by having the node recompute it. */
export function VerificationPanel({ invoice: { number, digest } }: { invoice: Invoice }) {
  const replay = useRpcMutation(BILLING.checkInvoice, REPLAY_OPTIONS);
  const [results, setResult] = useState<CheckInvoiceResponse>();
  const run = () => {
    if (replay.isBusy) return;
    setResult(undefined);
    replay.run({ invoice: { number } }, setResult);
  };
  return (
    <Panel
      title="Verification"
      headerExtra={
        <button type="button" onClick={run}>
          {replay.isBusy ? 'Replaying…' : 'Replay'}
        </button>
      }
    >
      <p>
        Invoice digest: <code>{digest}</code>
      </p>
      <ErrorAlert apiError={replay.apiError} />
      <div role="status">{results && <ReplayResult result={results} />}</div>
      <p className="muted">
        Replay recomputes the invoice on this node from the raw usage records (usage frames). To verify the
        invoice independently, run this command with read access to system/usage:
      </p>
      <CommandLine words={['invoice', 'replay', number]} />
    </Panel>
  );
}

function ReplayResult({
  result: { frames, differences, sealedDigest, replayedDigest },
}: {
  result: CheckInvoiceResponse;
}) {
  if (differences.length === 0 && sealedDigest === replayedDigest)
    return (
      <StatusBadge tone="good">
        Verified: the invoice recomputed from {pluralise(frames, 'usage frame')} is byte-identical.
      </StatusBadge>
    );
  return (
    <>
      <StatusBadge tone="bad">
        Mismatch: the invoice recomputed from {pluralise(frames, 'usage frame')} has the digest{' '}
        <code>{replayedDigest}</code>.
      </StatusBadge>
      <ul>
        {differences.map((line) => (
          <li key={line}>{line}</li>
        ))}
      </ul>
    </>
  );
}
