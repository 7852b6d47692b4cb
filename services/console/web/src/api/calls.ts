// Hooks for unary RPCs: polled queries and mutations.

import type { DescMethodUnary } from '@bufbuild/protobuf';
import {
  create,
  type DescMessage,
  type MessageInitShape,
  type MessageShape,
  toJsonString,
} from '@bufbuild/protobuf';
import type { Transport } from '@connectrpc/connect';
import {
  queryOptions,
  type UseQueryResult,
  useMutation,
  useQueries,
  useQuery,
  useQueryClient,
} from '@tanstack/react-query';
import { useBackend } from './backend';
import { type ApiError, isPermanentError, needsLogin, toApiError } from './errors';
import { useSession } from './session';

/** The request header that routes a call to a specific node. */
export const NODE_HEADER = 'meridian-node';

export interface CallOptions {
  /** The target node, in any region. Defaults to the node that served the page. */
  node?: number | undefined;
  timeoutMs?: number | undefined;
  signal?: AbortSignal | undefined;
}

export async function call<I extends DescMessage, O extends DescMessage>(
  transport: Transport,
  method: DescMethodUnary<I, O>,
  input: MessageInitShape<I>,
  { node, timeoutMs = 10_000, signal }: CallOptions = {},
): Promise<MessageShape<O>> {
  const header = node === undefined ? undefined : { [NODE_HEADER]: String(node) };
  const response = await transport.unary(method, signal, timeoutMs, header, input);
  return response.message;
}

/** The latest state of a query. */
export interface QueryResult<T> {
  /** The last successful response. It is kept while later calls fail; see `apiError` and `at`. */
  data: T | undefined;
  /** The time at which `data` arrived, by the browser's clock, or 0 if it never did. */
  at: number;
  /** The error of the last call, if it failed. */
  apiError: ApiError | undefined;
  /** Whether neither a response nor an error has arrived yet. */
  isLoading: boolean;
  refetch: () => void;
}

export interface RpcQueryOptions extends Omit<CallOptions, 'signal'> {
  refetchIntervalMs?: number | undefined;
  /** Set to false to suspend the query, for example while an input is missing. */
  enabled?: boolean | undefined;
}

/** Queries an RPC, and refetches after every mutation. */
export function useRpcQuery<I extends DescMessage, O extends DescMessage>(
  method: DescMethodUnary<I, O>,
  input: MessageInitShape<I>,
  options: RpcQueryOptions = {},
): QueryResult<MessageShape<O>> {
  const { transport } = useBackend();
  const { isAuthenticated } = useSession();
  return toQueryResult(useQuery(buildQueryOptions(transport, method, input, isAuthenticated, options)));
}

/** Sends the same query to several nodes. Results are in the order of `nodes`. */
export function useNodeQueries<I extends DescMessage, O extends DescMessage>(
  method: DescMethodUnary<I, O>,
  input: MessageInitShape<I>,
  nodes: readonly number[],
  options: Omit<RpcQueryOptions, 'node'> = {},
): QueryResult<MessageShape<O>>[] {
  const { transport } = useBackend();
  const { isAuthenticated } = useSession();
  const queries = nodes.map((node) =>
    buildQueryOptions(transport, method, input, isAuthenticated, { ...options, node }),
  );
  return useQueries({ queries }).map((query) =>
    toQueryResult<MessageShape<O>>(query as UseQueryResult<MessageShape<O>>),
  );
}

function buildQueryOptions<I extends DescMessage, O extends DescMessage>(
  transport: Transport,
  method: DescMethodUnary<I, O>,
  input: MessageInitShape<I>,
  isAuthenticated: boolean,
  { node, refetchIntervalMs, enabled = true, timeoutMs }: RpcQueryOptions,
) {
  const requested = toJsonString(method.input, create(method.input, input));
  return queryOptions<MessageShape<O>>({
    queryKey: [method.parent.typeName, method.name, requested, node ?? null],
    queryFn: ({ signal }) => call(transport, method, input, { node, timeoutMs, signal }),
    enabled: enabled && isAuthenticated,
    refetchInterval:
      refetchIntervalMs === undefined
        ? false
        : ({ state }) => (isPermanentError(state.error) ? false : refetchIntervalMs),
  });
}

export function toQueryResult<T>(query: UseQueryResult<T>): QueryResult<T> {
  return {
    data: query.data,
    at: query.dataUpdatedAt,
    apiError: query.error === null ? undefined : toApiError(query.error),
    isLoading: query.isPending,
    refetch: () => void query.refetch(),
  };
}

/** A mutating RPC and the state of its last call. */
export interface RpcMutation<I, O> {
  /** Sends the request. `onSuccess` receives the response if the component is still mounted. */
  run: (input: I, onSuccess?: (response: O) => void) => void;
  isBusy: boolean;
  /** The error of the last call, if it failed. */
  apiError: ApiError | undefined;
  /** Clears the error. */
  reset: () => void;
}

/** Prepares a mutating RPC. All queries are refetched after it completes. */
export function useRpcMutation<I extends DescMessage, O extends DescMessage>(
  method: DescMethodUnary<I, O>,
  { node, timeoutMs = 30_000 }: Omit<CallOptions, 'signal'> = {},
): RpcMutation<MessageInitShape<I>, MessageShape<O>> {
  const { transport } = useBackend();
  const cache = useQueryClient();
  const mutation = useMutation<MessageShape<O>, Error, MessageInitShape<I>>({
    mutationFn: (input) => call(transport, method, input, { node, timeoutMs }),
    onSuccess: () => void cache.invalidateQueries(),
    // A rejection often means that the page showed stale data.
    onError: (error) => {
      if (!needsLogin(error)) void cache.invalidateQueries();
    },
  });
  return {
    run: (input, onSuccess) =>
      mutation.mutate(input, onSuccess === undefined ? {} : { onSuccess: (response) => onSuccess(response) }),
    isBusy: mutation.isPending,
    apiError: mutation.error === null ? undefined : toApiError(mutation.error),
    reset: mutation.reset,
  };
}
