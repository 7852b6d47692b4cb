// The dialog that moves all homes, global groups and global queues out of a region.

import { useState } from 'react';
import { useRpcMutation, useRpcQuery } from '../api/calls';
import { regionDataAtRisk } from '../cluster/data-at-risk';
import { type FailOverRegionResponse, type HomeMove, TopologyService } from '../gen/meridian/v1/topology_pb';
import { describeMove } from '../streams/home';
import { useSelectableRegions } from '../streams/placement-fields';
import { pluralise } from '../text/format';
import { ChoiceField } from '../ui/choice-field';
import { Dialog } from '../ui/dialog';
import { ErrorAlert } from '../ui/error-alert';
import { FormDialog } from '../ui/form-dialog';
import { ResultFooter } from '../ui/result-footer';
import { StatusBadge } from '../ui/status-badge';
import type { ActionProps } from './actions';
import {
  describeLeftBehind,
  describeMoved,
  describePending,
  movedTenantCount,
  movesAnything,
} from './failover';

/** The server waits for nodes that are down, and for every move. */
export const CALL_OPTIONS = { timeoutMs: 120_000 };
const MAX_TABLE_ROWS = 20;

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
  const hasMoves = preview !== undefined && movesAnything(preview);
  const isUnchecked = dryRun.apiError?.isRetryable === true;
  const risk = regionDataAtRisk(region);

  if (result !== undefined) {
    return (
      <Dialog title={`Failover from ${from} to ${to}`} wide onClose={onClose}>
        <div className="stack">
          <p>
            Moved {describeMoved(result)}
            {result.forced && ' by force'}.
          </p>
          <MoveTables response={result} from={from} success="Moved" />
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
      confirm={isUnchecked || (preview?.forced && hasMoves) ? from : undefined}
      isReady={hasMoves || isUnchecked}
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
            hint={`All streams whose home is ${from} move there, in all tenants. So do the global groups and queues that are active in ${from}.`}
            value={to}
            choices={targets.map((name) => [name, name] as const)}
            onChange={setSelected}
          />
          <label className="check">
            <input type="checkbox" checked={force} onChange={({ target }) => setForce(target.checked)} />
            Force the moves even if {from} is reachable
          </label>
          <ErrorAlert apiError={dryRun.apiError} />
          {isUnchecked && (
            <p>The failover could not be checked. You can still start it, and its moves may be forced.</p>
          )}
          {dryRun.isLoading && <p role="status">Checking which streams and groups would move…</p>}
        </>
      )}
      {preview !== undefined && (
        <>
          <p role="status">
            <strong>Dry run: {describeMoved(preview)} would move.</strong>
          </p>
          {preview.movedCount > 0n && (
            <p>
              {describeMove(from, to, preview.forced)} This applies to home streams. Moving an ordered stream
              never pauses publishing or reorders events.
            </p>
          )}
          {movedTenantCount(preview) > 0 && (
            <p>
              The tenants below survive the loss of a region. Each moves with its groups, queues and
              transactions, loses no acknowledged write, and has no late events.
            </p>
          )}
          {preview.forced && (
            <p>
              Data at risk (RPO) in all streams of {from}: {risk.summary}
              {risk.details !== '' && `, ${risk.details}`}
            </p>
          )}
          <MoveTables response={preview} from={from} success="Would move" />
        </>
      )}
    </FormDialog>
  );
}

export function MoveTables({
  response,
  from,
  success,
}: {
  response: FailOverRegionResponse;
  from: string;
  success: string;
}) {
  const { moves, movedCount, failedCount, groupMoves, movedGroupCount, failedGroupCount, pendingGroupCount } =
    response;
  return (
    <>
      <MoveTable
        itemName="tenant"
        moves={response.tenantMoves}
        total={BigInt(response.tenantMoves.length)}
        failed={BigInt(response.tenantMoves.length - movedTenantCount(response))}
        success={success}
      />
      <MoveTable
        itemName="stream"
        moves={moves}
        total={movedCount + failedCount}
        failed={failedCount - response.awaitingTransactionsCount}
        success={success}
      />
      {pendingGroupCount > 0n && <p className="notice">{describePending(pendingGroupCount, from)}</p>}
      <MoveTable
        itemName="group"
        moves={groupMoves}
        total={movedGroupCount + failedGroupCount + pendingGroupCount}
        failed={failedGroupCount}
        success={success}
      />
      <LeftBehindList response={response} from={from} />
      {response.warnings.map((warning) => (
        <p key={warning} className="notice">
          Warning: {warning}
        </p>
      ))}
    </>
  );
}

function LeftBehindList({ response, from }: { response: FailOverRegionResponse; from: string }) {
  const items = response.leftBehind.slice(0, MAX_TABLE_ROWS).map(describeLeftBehind);
  if (items.length === 0) return null;
  const omitted = Number(response.leftBehindCount) - items.length;
  return (
    <>
      <p>
        <strong>These stay behind in {from}:</strong>
      </p>
      <ul>
        {items.map((item) => (
          <li key={item}>{item}</li>
        ))}
      </ul>
      {omitted > 0 && <p className="muted">The list omits {pluralise(omitted, 'more item')}.</p>}
    </>
  );
}

interface MoveTableProps {
  itemName: 'tenant' | 'stream' | 'group';
  moves: readonly HomeMove[];
  /** The number of moves, including those that the response omits. */
  total: bigint;
  failed: bigint;
  /** The result to show for a move without an error. */
  success: string;
}

/** Lists the tenants, streams or groups of a failover, with those that cannot move first. */
function MoveTable({ itemName, moves, total, failed, success }: MoveTableProps) {
  const rows = moves.slice(0, MAX_TABLE_ROWS);
  if (rows.length === 0) return null;
  const omitted = Number(total) - rows.length;
  return (
    <>
      {failed > 0n && <p className="wrong">Cannot move {pluralise(failed, itemName)}.</p>}
      <table className="data">
        <thead>
          <tr>
            {itemName === 'group' && <th scope="col">Group or queue</th>}
            <th scope="col">{itemName === 'tenant' ? 'Tenant' : 'Stream'}</th>
            <th scope="col">Result</th>
          </tr>
        </thead>
        <tbody>
          {rows.map(({ stream, group, error, pending, awaitsTransactions }) => (
            <tr key={`${stream?.tenant}/${stream?.stream}/${group}`}>
              {itemName === 'group' && <td>{group}</td>}
              <td>{itemName === 'tenant' ? stream?.tenant : `${stream?.tenant}/${stream?.stream}`}</td>
              <td>
                {pending ? (
                  <StatusBadge tone="busy">Pending: still has members</StatusBadge>
                ) : error === '' ? (
                  success
                ) : (
                  <span className="wrong">{awaitsTransactions ? `Moved, but ${error}` : error}</span>
                )}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {omitted > 0 && <p className="muted">The table omits {pluralise(omitted, `more ${itemName}`)}.</p>}
    </>
  );
}
