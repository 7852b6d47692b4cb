import { type QueryResult, useRpcQuery } from '../api/calls';
import { ClusterService, type GetTopologyResponse } from '../gen/meridian/v1/cluster_pb';

/** Polls the cluster's regions and nodes. */
export function useTopology(): QueryResult<GetTopologyResponse> {
  return useRpcQuery(ClusterService.method.getTopology, {}, { refetchIntervalMs: 30_000 });
}
