// A hook that loads a region's state from its own nodes.

import { useMemo } from 'react';
import { type QueryResult, useNodeQueries, useRpcQuery } from '../api/calls';
import type { Overview } from '../cluster/history';
import { nodeState, pickRegionNode } from '../cluster/node-state';
import { useNodeNames } from '../cluster/use-node-names';
import { useOverview } from '../cluster/use-overview';
import { ClusterService, type GetTopologyResponse, type WorldRegion } from '../gen/meridian/v1/cluster_pb';
import type { RegionSnapshot } from './forecast';
import { shardRows } from './shards';

export const POLL_INTERVAL_MS = 2000;

export interface RegionState extends RegionSnapshot {
  overview: QueryResult<Overview>;
  region: WorldRegion | undefined;
  topology: QueryResult<GetTopologyResponse>;
  /** The nodes that are queried because they may respond. */
  requested: readonly number[];
  /** The state of the shard queries. `apiError` is set only if no node responds. */
  answers: QueryResult<unknown>;
}

export function useRegion(name: string): RegionState {
  const overview = useOverview();
  const nameOf = useNodeNames();
  const region = overview.data?.now.regions.find((row) => row.name === name);
  const nodes = useMemo(() => region?.nodes.flatMap(({ node }) => node ?? []) ?? [], [region]);
  const requested = nodes
    .filter((node) => ['live', 'draining', 'unknown'].includes(nodeState(node)))
    .map((node) => node.id);
  const topology = useRpcQuery(
    ClusterService.method.getTopology,
    {},
    { node: pickRegionNode(nodes, name), refetchIntervalMs: POLL_INTERVAL_MS, enabled: nodes.length > 0 },
  );
  const readings = useNodeQueries(ClusterService.method.listShards, {}, requested, {
    refetchIntervalMs: POLL_INTERVAL_MS,
    timeoutMs: 5000,
  });
  const received = readings.flatMap(({ data }) => data ?? []);
  const unreachable = readings.find(({ apiError }) => apiError !== undefined);
  return {
    overview,
    region,
    topology,
    requested,
    nodes,
    nameOf,
    replication: topology.data?.replication ?? 0,
    shards: shardRows(
      topology.data === undefined ? [] : [...topology.data.regions, ...topology.data.removedRegions],
      received,
    ),
    answers: {
      data: received.length > 0 ? received : undefined,
      at: Math.max(0, ...readings.map(({ at }) => at)),
      apiError: received.length > 0 ? undefined : unreachable?.apiError,
      isLoading: readings.some(({ isLoading }) => isLoading) && received.length === 0,
      refetch: () => {
        for (const { refetch } of readings) refetch();
      },
    },
  };
}
