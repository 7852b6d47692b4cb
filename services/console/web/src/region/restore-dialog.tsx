import { useState } from 'react';
import { type QueryResult, useNodeQueries, useRpcMutation } from '../api/calls';
import { propose, useDryRun } from '../api/dry-run';
import { atSentenceStart, formatList, type NodeNames } from '../cluster/node-names';
import { nodeState } from '../cluster/node-state';
import { ClusterService, type Node } from '../gen/meridian/v1/cluster_pb';
import { formatBytes, formatCount, pluralise } from '../text/format';
import { FormDialog } from '../ui/form-dialog';
import type { ActionProps } from './actions';
import { type NodeReport, planRestore, type RestorePlan } from './restore-plan';

/** Generous, because a node may be busy and browsers limit concurrent requests. */
const REQUEST_TIMEOUT_MS = 10_000;
const POLL_INTERVAL_MS = 3000;

/** Restores a region that lost a majority of its disks, after previewing the recoverable data. */
export function RestoreDialog({ region, state, onClose }: ActionProps) {
  const dead = state.nodes.filter((node) => nodeState(node) === 'dead').map((node) => node.id);
  const [selected, setSelected] = useState<number[]>();
  const lost = selected ?? dead;
  const restore = useRpcMutation(ClusterService.method.restoreRegion);
  const { nameOf } = state;
  const all =
    state.overview.data?.now.regions.flatMap(({ nodes }) => nodes.flatMap(({ node }) => node ?? [])) ?? [];
  const { said: reported, isQuerying } = useNodeReports(all);
  const topology = state.topology.data ?? reported[0]?.topology;
  const row = topology?.regions.find(({ name }) => name === region.name);
  const restorePlan =
    topology === undefined || row === undefined ? undefined : planRestore(topology, row, lost, reported);
  const pendingNodes = all
    .filter((node) => ['live', 'draining'].includes(nodeState(node)))
    .filter(({ id }) => !reported.some(({ shards }) => shards.node === id))
    .map(({ id }) => nameOf(id));
  // `past` can change with every poll, and the server surveys the nodes itself.
  const dryRun = useDryRun(
    restorePlan === undefined || lost.length === 0
      ? []
      : [
          propose(ClusterService.method.restoreRegion, {
            ...restorePlan.request,
            past: [],
            timeoutMs: 15_000n,
          }),
        ],
  );
  return (
    <FormDialog
      title={`Restore region ${region.name}`}
      verb="Restore"
      command={lost.length === 0 ? undefined : ['region', 'restore', region.name, '--lost', lost.join(',')]}
      confirm={region.name}
      // Pending nodes are live, so a slow response must not cause their data to be discarded.
      isReady={!isQuerying && pendingNodes.length === 0 && reported.length > 0}
      dryRun={dryRun}
      mutation={restore}
      onSubmit={() => {
        if (restorePlan !== undefined) restore.run({ ...restorePlan.request, timeoutMs: 25_000n }, onClose);
      }}
      onClose={onClose}
    >
      <p>
        Use this if a region has lost a majority of its disks. Meridian rebuilds the region from its surviving
        nodes and from other regions. If the disks are intact, restart the nodes instead, which loses no data.
      </p>
      <fieldset>
        <legend>Select the nodes that have lost their disks</legend>
        {state.nodes.map(({ id }) => (
          <label key={id} className="check">
            <input
              type="checkbox"
              checked={lost.includes(id)}
              onChange={(event) =>
                setSelected(event.target.checked ? [...lost, id] : lost.filter((node) => node !== id))
              }
            />
            {nameOf(id)}
          </label>
        ))}
      </fieldset>
      {restorePlan === undefined || isQuerying ? (
        <p role="status">Checking which data the nodes hold…</p>
      ) : (
        <PlanText region={region.name} plan={restorePlan} nameOf={nameOf} />
      )}
      {pendingNodes.length > 0 && (
        <p role="status">
          {atSentenceStart(formatList(pendingNodes))}{' '}
          {pendingNodes.length === 1 ? 'is live but has' : 'are live but have'} not responded yet. Retrying…
        </p>
      )}
    </FormDialog>
  );
}

/** Queries every node in every region for the data that it has stored durably. */
function useNodeReports(all: readonly Node[]): { said: NodeReport[]; isQuerying: boolean } {
  // Requests to dead nodes would only delay the others.
  const nodes = all.filter((node) => !['dead', 'cut off'].includes(nodeState(node))).map(({ id }) => id);
  const options = { timeoutMs: REQUEST_TIMEOUT_MS, refetchIntervalMs: POLL_INTERVAL_MS };
  const shards = useNodeQueries(ClusterService.method.listShards, { durable: true }, nodes, options);
  const topologies = useNodeQueries(ClusterService.method.getTopology, {}, nodes, options);
  const lags = useNodeQueries(ClusterService.method.getLag, {}, nodes, options);
  const reported = nodes.flatMap((_, index): NodeReport[] => {
    const held = currentData(shards[index]);
    const known = currentData(topologies[index]);
    return held === undefined || known === undefined
      ? []
      : [{ shards: held, topology: known, lag: currentData(lags[index]) }];
  });
  return {
    said: reported,
    isQuerying: [...shards, ...topologies, ...lags].some(({ isLoading }) => isLoading),
  };
}

/** Returns the data only if the last call succeeded, because an earlier response may be stale. */
function currentData<T>(query: QueryResult<T> | undefined): T | undefined {
  return query?.apiError === undefined ? query?.data : undefined;
}

function describeLoss(missing: RestorePlan['missing']): string {
  if (missing === undefined) return 'Data loss is unknown, because no other region is reachable.';
  if (missing.events === 0n) return 'Every event that the surviving nodes know of can be recovered.';
  return `At least ${pluralise(missing.events, 'event')} (${formatBytes(missing.bytes)}) will be lost.`;
}

function PlanText({
  region,
  plan: { request, founders, shards, missing, unreachable },
  nameOf,
}: {
  region: string;
  nameOf: NodeNames;
  plan: RestorePlan;
}) {
  if (request.lost.length === 0) return <p>Select the lost nodes to see which data can be recovered.</p>;
  const lostNames = formatList(request.lost.map(nameOf));
  const gone = shards.filter(({ node }) => node === undefined);
  return (
    <>
      <p>
        {atSentenceStart(lostNames)} will be permanently removed from the cluster.{' '}
        {founders.length > 0 && `The region will resume with ${formatList(founders.map(nameOf))}. `}
        Each shard accepts new events once it is recovered.
      </p>
      <p>
        <strong>{describeLoss(missing)}</strong> Any newer events that reached only {lostNames} are lost.
        {gone.length > 0 && ` ${pluralise(gone.length, 'shard')} will start empty.`}
      </p>
      <table className="data">
        <thead>
          <tr>
            <th scope="col">Shard</th>
            <th scope="col">Log entries to recover</th>
            <th scope="col">Recover from</th>
          </tr>
        </thead>
        <tbody>
          {shards.map(({ number, through, node, region: of }) => (
            <tr key={number}>
              <td>
                {region}/{number}
              </td>
              <td>{formatCount(through)}</td>
              <td>
                {node === undefined ? 'no reachable node has this shard' : `${nameOf(node)} in region ${of}`}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {unreachable.length > 0 && (
        <p className="wrong">
          No response from {formatList(unreachable.map(nameOf))}, which may hold more data. Start as many
          nodes as you can before restoring. Otherwise, consumers may receive the last events late or twice.
        </p>
      )}
    </>
  );
}
