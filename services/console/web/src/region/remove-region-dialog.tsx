// The dialog that removes a region, and the notice that follows the removal's progress.

import { useState } from 'react';
import { useRpcMutation, useRpcQuery } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import { useHasPermission } from '../api/permissions';
import { ClusterService, RegionState } from '../gen/meridian/v1/cluster_pb';
import { type RemovalLosses, TopologyService } from '../gen/meridian/v1/topology_pb';
import { formatCount, pluralise } from '../text/format';
import { formatLocalTime } from '../text/timestamps';
import { ChoiceField } from '../ui/choice-field';
import { Consequences } from '../ui/dry-run-result';
import { ErrorAlert } from '../ui/error-alert';
import { FormDialog } from '../ui/form-dialog';
import type { ActionProps } from './actions';
import { describeLosses } from './removal';

const POLL_INTERVAL_MS = 2000;
/** The server waits several seconds for nodes that are down. */
const SURVEY_OPTIONS = { refetchIntervalMs: POLL_INTERVAL_MS, timeoutMs: 20_000 };
const MAX_TABLE_LANES = 20;

type Method = 'drain' | 'force' | 'cancel';

/** Returns whether a region is being removed, or has been removed. */
function useRemovalState(name: string): 'draining' | 'removed' | undefined {
  const { data } = useRpcQuery(
    ClusterService.method.getTopology,
    {},
    { refetchIntervalMs: POLL_INTERVAL_MS },
  );
  if (data?.removedRegions.some((row) => row.name === name)) return 'removed';
  return data?.regions.find((row) => row.name === name)?.state === RegionState.DRAINING
    ? 'draining'
    : undefined;
}

/** Explains why the cluster has no region with this name. */
export function MissingRegionText({ name }: { name: string }) {
  return useRemovalState(name) === 'removed'
    ? 'This region was removed. Its events remain readable in the other regions.'
    : 'This region does not exist.';
}

/** Shows what a region's removal is waiting for. Renders nothing unless the region is being removed. */
export function RemovalNotice({ name }: { name: string }) {
  const isDraining = useRemovalState(name) === 'draining';
  const canOperate = useHasPermission('operate');
  const { data } = useRpcQuery(
    TopologyService.method.getRegionRemoval,
    { name },
    { ...SURVEY_OPTIONS, enabled: isDraining && canOperate },
  );
  if (!isDraining) return null;
  return (
    <div className="notice" role="status">
      <p>
        This region is being removed, and rejects publishes.{' '}
        {data?.waitingFor && `Waiting for ${data.waitingFor}.`}
      </p>
    </div>
  );
}

/** Starts, forces or cancels the removal of a region. A forced removal first shows what will be lost. */
export function RemoveRegionDialog({ region: { name }, state, onClose }: ActionProps) {
  const isDraining = useRemovalState(name) === 'draining';
  const [chosen, setChosen] = useState<Method>();
  const [discardsHistory, setDiscardsHistory] = useState(false);
  const method = chosen === 'force' ? 'force' : isDraining ? 'cancel' : 'drain';
  const [force, cancel, discardHistory] = [
    method === 'force',
    method === 'cancel',
    method === 'drain' && discardsHistory,
  ];
  const removal = useRpcMutation(TopologyService.method.removeRegion);
  const request = { name, force, cancel, discardHistory };
  // The preview of a forced removal includes its dry run.
  const dryRun = useDryRun(force ? [] : [propose(TopologyService.method.removeRegion, request)]);
  const preview = useRpcQuery(
    TopologyService.method.getRegionRemoval,
    { name, previewForce: true },
    { ...SURVEY_OPTIONS, enabled: force },
  );
  // The cache may have a preview from an earlier dialog.
  const [openedAtMs] = useState(() => Date.now());
  const losses =
    preview.apiError === undefined && preview.at >= openedAtMs ? preview.data?.losses : undefined;
  // Each retry clears the error, but must not block the removal again.
  const [hasPreviewFailed, setHasPreviewFailed] = useState(false);
  if (preview.apiError !== undefined && !hasPreviewFailed) setHasPreviewFailed(true);
  const flag = (force && '--force') || (cancel && '--cancel') || (discardHistory && '--discard-history');
  return (
    <FormDialog
      title={`Remove region ${name}`}
      verb={cancel ? 'Keep the region' : 'Remove permanently'}
      command={['region', 'remove', name, ...(flag ? [flag] : [])]}
      confirm={cancel ? undefined : name}
      isReady={!force || losses !== undefined || hasPreviewFailed}
      dryRun={force ? undefined : dryRun}
      wide={force}
      mutation={removal}
      onSubmit={() => removal.run(request, onClose)}
      onClose={onClose}
    >
      <ChoiceField<Method>
        label="Action"
        value={method}
        choices={[
          isDraining ? ['cancel', 'Cancel the removal'] : ['drain', 'Drain, then remove (no data loss)'],
          ['force', 'Force the removal now (may lose data)'],
        ]}
        onChange={setChosen}
      />
      {cancel ? (
        <p>The region will accept publishes again.</p>
      ) : (
        <p>
          {force
            ? 'The region is removed immediately. Only the events that it has already mirrored remain readable.'
            : 'The region rejects publishes from now on, so move its publishers first. It is removed once the other regions have all its events, which remain readable there.'}{' '}
          Its nodes shut down. Global groups and queues continue in another region.
        </p>
      )}
      {method === 'drain' && (
        <label className="check">
          <input
            type="checkbox"
            checked={discardsHistory}
            onChange={(event) => setDiscardsHistory(event.target.checked)}
          />
          Remove it even if it retains old events that no other region has
        </label>
      )}
      {!cancel && state.overview.data?.now.region === name && (
        <p className="wrong">A node of this region serves this console, so the console will stop working.</p>
      )}
      {force && <ErrorAlert apiError={preview.apiError} />}
      {force && losses === undefined && (
        <p role="status">
          {hasPreviewFailed
            ? 'The loss could not be checked. You can still force the removal.'
            : 'Checking which events would be lost…'}
        </p>
      )}
      {force && losses !== undefined && (
        <>
          <p>
            <strong>{describeLosses(losses, state.nameOf)}</strong>
          </p>
          <Consequences consequences={losses.consequences} />
          <LossTable losses={losses} />
        </>
      )}
    </FormDialog>
  );
}

function LossTable({ losses: { lanes, omittedLanes, unreachableNodes } }: { losses: RemovalLosses }) {
  if (lanes.length === 0) return null;
  const hiddenLanes = Math.max(0, lanes.length - MAX_TABLE_LANES) + Number(omittedLanes);
  return (
    <>
      <table className="data">
        <thead>
          <tr>
            <th scope="col">Stream</th>
            <th scope="col">Origin and partition</th>
            <th scope="col">First lost offset</th>
            <th scope="col">Lost events</th>
            <th scope="col">Last surviving event</th>
          </tr>
        </thead>
        <tbody>
          {lanes.slice(0, MAX_TABLE_LANES).map((lane) => (
            <tr key={[lane.tenant, lane.stream, lane.origin, lane.partition].join('/')}>
              <td>
                {lane.tenant}/{lane.stream}
              </td>
              <td>
                {lane.origin}, {lane.partition}
              </td>
              <td>{formatCount(lane.firstOffset)}</td>
              <td>
                {formatCount(lane.events)}
                {unreachableNodes.length > 0 && ' or more'}
              </td>
              <td>{lane.firstOffset === 0n ? 'none' : formatLocalTime(lane.lastSurvivingMs)}</td>
            </tr>
          ))}
        </tbody>
      </table>
      {hiddenLanes > 0 && <p className="muted">The table omits {pluralise(hiddenLanes, 'more lane')}.</p>}
    </>
  );
}
