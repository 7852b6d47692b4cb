import { useState } from 'react';
import { useAct } from '../../api/calls';
import type { CheckInvoiceResponse } from '../../gen/meridian/v1/billing_pb';
import type { Invoice } from '../../gen/meridian/v1/invoice_pb';
import { counted } from '../../text/human';
import { CommandLine } from '../../ui/command-line';
import { Panel } from '../../ui/page';
import { State } from '../../ui/state';
import { TroubleNote } from '../../ui/trouble-note';
import { BILLING, REPLAYED } from '../reads';

/** Has the node compute a sealed invoice again. */
export function ProofPanel({ invoice: { number, digest } }: { invoice: Invoice }) {
  const replay = useAct(BILLING.checkInvoice, REPLAYED);
  const [found, setFound] = useState<CheckInvoiceResponse>();
  const run = () => {
    if (replay.isBusy) return;
    setFound(undefined);
    replay.run({ invoice: { number } }, setFound);
  };
  return (
    <Panel
      title="Proof"
      beside={
        <button type="button" onClick={run}>
          {replay.isBusy ? 'Replaying…' : 'Replay'}
        </button>
      }
    >
      <p>
        Its digest is <code>{digest}</code>.
      </p>
      <TroubleNote trouble={replay.trouble} />
      <div role="status">{found && <Found found={found} />}</div>
      <p className="fine">
        Here the node computes it again, from the first usage frame on. Who may read system/usage need take no
        node's word:
      </p>
      <CommandLine words={['invoice', 'replay', number]} />
    </Panel>
  );
}

function Found({
  found: { frames, differences, sealedDigest, replayedDigest },
}: {
  found: CheckInvoiceResponse;
}) {
  if (differences.length === 0 && sealedDigest === replayedDigest)
    return <State tone="good">The same bytes, from {counted(frames, 'frame')}.</State>;
  return (
    <>
      <State tone="bad">
        It differs: {counted(frames, 'frame')} give <code>{replayedDigest}</code>.
      </State>
      <ul>
        {differences.map((line) => (
          <li key={line}>{line}</li>
        ))}
      </ul>
    </>
  );
}
