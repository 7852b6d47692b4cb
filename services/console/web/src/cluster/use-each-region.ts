// A hook that sends one query to every region, for data that each region knows only locally.

import type { Transport } from '@connectrpc/connect';
import { type UseQueryResult, useQueries } from '@tanstack/react-query';
import { useCallback, useMemo } from 'react';
import { useBackend } from '../api/backend';
import type { CallOptions } from '../api/calls';
import { type ApiError, isPermanentError, isRestrictedElsewhere, toApiError } from '../api/errors';
import { useSession } from '../api/session';
import { type RegionNodes, regionNodes } from './region-nodes';
import { useTopology } from './use-topology';

/** A node that does not respond within this time is skipped. */
const TIMEOUT_MS = 5000;

export interface RegionResults<T> {
  /** The last response of each region that has ever responded. */
  answers: readonly { region: string; data: T }[];
  /** Regions whose last request failed. */
  unreachable: readonly string[];
  /** The arrival time of the newest response, or 0. */
  at: number;
  /** Set only if no region has responded. */
  apiError: ApiError | undefined;
  /** Whether no region has responded or failed yet. */
  isLoading: boolean;
  /** Whether every region has responded or failed, and no request is in flight. */
  isSettled: boolean;
  refetch: () => void;
}

/** Sends one request to a node. */
export type NodeRequest<T> = (transport: Transport, options: CallOptions) => Promise<T>;

interface EachRegionOptions {
  refetchIntervalMs?: number | undefined;
  enabled?: boolean | undefined;
}

/** `key` is the cache key, and must include every input of the request. */
export function useEachRegion<T>(
  key: readonly string[],
  request: NodeRequest<T>,
  { refetchIntervalMs, enabled = true }: EachRegionOptions,
): RegionResults<T> {
  const { transport } = useBackend();
  const { isAuthenticated } = useSession();
  const topology = useTopology();
  const regions = useMemo(
    () => (topology.data === undefined ? [] : regionNodes(topology.data)),
    [topology.data],
  );
  const gathered = useCallback((results: UseQueryResult<T | null>[]) => gather(regions, results), [regions]);
  const results = useQueries({
    queries: regions.map((of) => ({
      queryKey: ['each region', ...key, of.region],
      queryFn: ({ signal }: { signal: AbortSignal }) => firstResponse(transport, of, request, signal),
      enabled: enabled && isAuthenticated,
      refetchInterval: ({ state }: { state: { error: Error | null } }) =>
        isPermanentError(state.error) ? false : (refetchIntervalMs ?? false),
    })),
    combine: gathered,
  });
  return topology.data === undefined ? { ...results, apiError: topology.apiError } : results;
}

/** Tries a region's nodes in order until one responds. Returns `null` if the region does not store the stream. */
async function firstResponse<T>(
  transport: Transport,
  { region, nodes }: RegionNodes,
  request: NodeRequest<T>,
  signal: AbortSignal,
): Promise<T | null> {
  let lastError: unknown = new Error(`region ${region} has no known nodes`);
  for (const node of nodes) {
    try {
      return await request(transport, { node, signal, timeoutMs: TIMEOUT_MS });
    } catch (error) {
      if (isRestrictedElsewhere(error)) return null;
      if (signal.aborted || isPermanentError(error)) throw error;
      lastError = error;
    }
  }
  throw lastError;
}

function gather<T>(
  regions: readonly RegionNodes[],
  results: readonly UseQueryResult<T | null>[],
): RegionResults<T> {
  const responses = regions.flatMap(({ region }, index) => {
    const data = results[index]?.data;
    return data == null ? [] : [{ region, data }];
  });
  const lastError = results.find(({ error }) => error !== null)?.error;
  return {
    answers: responses,
    unreachable: regions.filter((_, index) => results[index]?.isError).map(({ region }) => region),
    at: Math.max(0, ...results.map(({ dataUpdatedAt }) => dataUpdatedAt)),
    apiError: responses.length > 0 || lastError == null ? undefined : toApiError(lastError),
    isLoading: responses.length === 0 && lastError == null,
    isSettled: results.length > 0 && results.every(({ isPending, isFetching }) => !isPending && !isFetching),
    refetch: () => {
      for (const result of results) void result.refetch();
    },
  };
}
