import { useMemo } from 'react';
import { useRpcQuery } from '../api/calls';
import { ClusterService } from '../gen/meridian/v1/cluster_pb';
import { foundersOf, isLocal, type NodeNames, nodeNames } from './node-names';

/** Returns the naming function for nodes. It uses node IDs until the topology has loaded. */
export function useNodeNames(): NodeNames {
  const topology = useRpcQuery(ClusterService.method.getTopology, {}, { refetchIntervalMs: 30_000 }).data;
  // Only a local cluster takes its names from the configuration.
  const isOnOneMachine = topology?.nodes.some(({ endpoint }) => isLocal(endpoint)) ?? false;
  const toml = useRpcQuery(ClusterService.method.getNode, {}, { enabled: isOnOneMachine }).data
    ?.configuration;
  return useMemo(() => nodeNames(topology?.nodes ?? [], foundersOf(toml ?? '')), [topology, toml]);
}
