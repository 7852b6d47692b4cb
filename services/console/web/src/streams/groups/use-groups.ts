import type { Transport } from '@connectrpc/connect';
import { useQuery } from '@tanstack/react-query';
import { useBackend } from '../../api/backend';
import { call, type QueryResult, toQueryResult, useRpcQuery } from '../../api/calls';
import { isPermanentError } from '../../api/errors';
import { useSession } from '../../api/session';
import { type GetGroupResponse, GroupService, type GroupSummary } from '../../gen/meridian/v1/groups_pb';
import type { StreamRef } from '../events/subscription';

const POLL_INTERVAL_MS = 5000;

/** Polls all groups of a stream in the node's region. */
export function useGroups({ tenant, stream }: StreamRef): QueryResult<readonly GroupSummary[]> {
  const { transport } = useBackend();
  const { isAuthenticated } = useSession();
  return toQueryResult(
    useQuery({
      queryKey: ['groups', tenant, stream],
      queryFn: ({ signal }) => allGroups(transport, { tenant, stream }, signal),
      enabled: isAuthenticated,
      refetchInterval: ({ state }) => (isPermanentError(state.error) ? false : POLL_INTERVAL_MS),
    }),
  );
}

/** An empty page is not necessarily the last, because the node pages through the groups of all streams. */
async function allGroups(
  transport: Transport,
  stream: StreamRef,
  signal: AbortSignal,
): Promise<GroupSummary[]> {
  const results: GroupSummary[] = [];
  let pageToken = '';
  do {
    const request = { stream: { ...stream }, pageToken };
    const response = await call(transport, GroupService.method.listGroups, request, { signal });
    results.push(...response.groups);
    pageToken = response.nextPageToken;
  } while (pageToken !== '');
  return results;
}

/** Polls one group's details. The list's rows and the details panel share the query. */
export function useGroup({ tenant, stream }: StreamRef, group: string): QueryResult<GetGroupResponse> {
  return useRpcQuery(
    GroupService.method.getGroup,
    { stream: { tenant, stream }, group },
    { refetchIntervalMs: POLL_INTERVAL_MS },
  );
}
