// The dialog that moves the homes of all streams out of a region.

import { useState } from 'react';
import { useRpcMutation, useRpcQuery } from '../api/calls';
import { regionDataAtRisk } from '../cluster/data-at-risk';
import { type FailOverRegionResponse, TopologyService } from '../gen/meridian/v1/topology_pb';
import { describeMove } from '../streams/home';
import { useSelectableRegions } from '../streams/placement-fields';
import { pluralise } from '../text/format';
import { ChoiceField } from '../ui/choice-field';
import { Dialog } from '../ui/dialog';
import { ErrorAlert } from '../ui/error-alert';
import { FormDialog } from '../ui/form-dialog';
import { ResultFooter } from '../ui/result-footer';
import type { ActionProps } from './actions';

/** The server waits for nodes that are down, and for every move. */
const CALL_OPTIONS = { timeoutMs: 120_000 };
const MAX_TABLE_STREAMS = 20;

/** Shows a dry run of the failover, and then its result. */
export function FailoverDialog({ region, onClose }: ActionProps) {
  const from = region.name;
  const targets = useSelectableRegions().filter((name) => name !== from);
  const [selected, setSelected] = useState<string>();
  const [force, setForce] = useState(false);
  const [result, setResult] = useState<FailOverRegionResponse>();
  const to = selected ?? targets[0] ?? '';
  const failover = useRpcMutation(TopologyService.method.failOverRegion, CALL_OPTIONS);
  const dryRun = useRpcQuery(
    TopologyService.method.failOverRegion,
    { from, to, force, dryRun: true },
    { ...CALL_OPTIONS, enabled: to !== '' && result === undefined },
  );
  const preview = dryRun.apiError === undefined ? dryRun.data : undefined;
  const risk = regionDataAtRisk(region);

  if (result !== undefined) {
    return (
      <Dialog title={`Failover from ${from} to ${to}`} wide onClose={onClose}>
        <div className="stack">
          <p>
            Moved {pluralise(result.movedCount, 'home stream')}
            {result.forced && ' by force'}.
          </p>
          <MoveTable response={result} success="Moved" />
          <ResultFooter label="Close" onClick={onClose} />
        </div>
      </Dialog>
    );
  }
  return (
    <FormDialog
      title={`Fail over region ${from}`}
      verb="Fail over"
      command={
        to === '' ? undefined : ['region', 'failover', from, '--to', to, ...(force ? ['--force'] : [])]
      }
      confirm={preview?.forced && preview.movedCount > 0n ? from : undefined}
      isReady={preview !== undefined && preview.movedCount > 0n}
      wide
      mutation={failover}
      onSubmit={() => failover.run({ from, to, force }, setResult)}
      onClose={onClose}
    >
      {to === '' ? (
        <p>A failover requires another region, and version 0.3.0 or later on all nodes.</p>
      ) : (
        <>
          <ChoiceField
            label="New home region"
            hint={`All streams whose home is ${from} move there, in all tenants. Global groups follow their consumers.`}
            value={to}
            choices={targets.map((name) => [name, name] as const)}
            onChange={setSelected}
          />
          <label className="check">
            <input type="checkbox" checked={force} onChange={({ target }) => setForce(target.checked)} />
            Force the moves even if {from} is reachable
          </label>
          <ErrorAlert apiError={dryRun.apiError} />
          {dryRun.isLoading && <p role="status">Checking which streams would move…</p>}
        </>
      )}
      {preview !== undefined && (
        <>
          <p role="status">
            <strong>Dry run: {pluralise(preview.movedCount, 'home stream')} would move.</strong>{' '}
            {preview.movedCount > 0n && describeMove(from, to, preview.forced)}
          </p>
          {preview.forced && (
            <p>
              Data at risk (RPO) in all streams of {from}: {risk.summary}
              {risk.details !== '' && `, ${risk.details}`}
            </p>
          )}
          <MoveTable response={preview} success="Would move" />
        </>
      )}
    </FormDialog>
  );
}

/** Lists the streams of a failover, with those that cannot move first. */
function MoveTable({ response, success }: { response: FailOverRegionResponse; success: string }) {
  const { movedCount, failedCount } = response;
  const moves = response.moves.slice(0, MAX_TABLE_STREAMS);
  if (moves.length === 0) return null;
  const omitted = Number(movedCount + failedCount) - moves.length;
  return (
    <>
      {failedCount > 0n && <p className="wrong">Cannot move {pluralise(failedCount, 'stream')}.</p>}
      <table className="data">
        <thead>
          <tr>
            <th scope="col">Stream</th>
            <th scope="col">Result</th>
          </tr>
        </thead>
        <tbody>
          {moves.map(({ stream, error }) => (
            <tr key={`${stream?.tenant}/${stream?.stream}`}>
              <td>
                {stream?.tenant}/{stream?.stream}
              </td>
              <td>{error === '' ? success : <span className="wrong">{error}</span>}</td>
            </tr>
          ))}
        </tbody>
      </table>
      {omitted > 0 && <p className="muted">The table omits {pluralise(omitted, 'more stream')}.</p>}
    </>
  );
}
