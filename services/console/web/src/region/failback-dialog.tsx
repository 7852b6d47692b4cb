// The dialog that returns the homes, global groups and global queues that failovers took from a region.

import { Fragment, useState } from 'react';
import { useRpcMutation, useRpcQuery } from '../api/calls';
import { type FailBackRegionResponse, TopologyService } from '../gen/meridian/v1/topology_pb';
import { Dialog } from '../ui/dialog';
import { ErrorAlert } from '../ui/error-alert';
import { FormDialog } from '../ui/form-dialog';
import { ResultFooter } from '../ui/result-footer';
import type { ActionProps } from './actions';
import { describeMoved, movesAnything } from './failover';
import { CALL_OPTIONS, MoveTables } from './failover-dialog';

/** Shows a dry run of the failback, and then its result. */
export function FailbackDialog({ region: { name }, onClose }: ActionProps) {
  const [outcome, setOutcome] = useState<FailBackRegionResponse>();
  const failback = useRpcMutation(TopologyService.method.failBackRegion, CALL_OPTIONS);
  const dryRun = useRpcQuery(
    TopologyService.method.failBackRegion,
    { region: name, dryRun: true },
    { ...CALL_OPTIONS, enabled: outcome === undefined },
  );
  const preview = dryRun.apiError === undefined ? dryRun.data : undefined;
  const hasMoves = preview?.transfers.some(({ result }) => result && movesAnything(result));

  if (outcome !== undefined) {
    return (
      <Dialog title={`Failback to ${name}`} wide onClose={onClose}>
        <div className="stack">
          <Transfers response={outcome} to={name} success="Moved" />
          <ResultFooter label="Close" onClick={onClose} />
        </div>
      </Dialog>
    );
  }
  return (
    <FormDialog
      title={`Fail back to region ${name}`}
      verb="Fail back"
      command={['region', 'failback', name]}
      isReady={hasMoves === true}
      wide
      mutation={failback}
      onSubmit={() => failback.run({ region: name }, setOutcome)}
      onClose={onClose}
    >
      <p>
        Returns the homes, global groups and queues that failovers took from {name}. Publishing pauses
        briefly, and no events are lost.
      </p>
      <ErrorAlert apiError={dryRun.apiError} />
      {dryRun.isLoading && <p role="status">Checking which streams and groups would move…</p>}
      {preview !== undefined && <Transfers response={preview} to={name} success="Would move" />}
    </FormDialog>
  );
}

function Transfers({
  response,
  to,
  success,
}: {
  response: FailBackRegionResponse;
  to: string;
  success: string;
}) {
  if (response.transfers.length === 0)
    return <p role="status">No home, group or queue has to return to {to}.</p>;
  return response.transfers.map(
    ({ from, result }) =>
      result && (
        <Fragment key={from}>
          <p role="status">
            <strong>
              {success} {describeMoved(result)} from {from}.
            </strong>
          </p>
          <MoveTables response={result} from={from} success={success} />
        </Fragment>
      ),
  );
}
