import { useQueries } from '@tanstack/react-query';
import { useBackend } from '../api/backend';
import { call } from '../api/calls';
import { isPermanentError } from '../api/errors';
import { useSession } from '../api/session';
import { ClusterService } from '../gen/meridian/v1/cluster_pb';
import { parseRetainedData, type RetainedData } from './retained-data';

const POLL_INTERVAL_MS = 15_000;

/** Returns the retained data by node ID, omitting nodes that do not respond. */
export function useRetainedData(nodes: readonly number[]): ReadonlyMap<number, RetainedData> {
  const { transport } = useBackend();
  const { isAuthenticated } = useSession();
  const responses = useQueries({
    queries: nodes.map((node) => ({
      queryKey: ['held', node],
      queryFn: async ({ signal }: { signal: AbortSignal }) =>
        parseRetainedData(
          (await call(transport, ClusterService.method.getNode, {}, { node, signal })).metrics,
        ),
      enabled: isAuthenticated,
      refetchInterval: ({ state }: { state: { error: Error | null } }) =>
        isPermanentError(state.error) ? false : POLL_INTERVAL_MS,
    })),
  });
  return new Map(
    responses.flatMap(({ data, isError }, index) => {
      const node = nodes[index];
      return data === undefined || isError || node === undefined ? [] : [[node, data] as const];
    }),
  );
}
