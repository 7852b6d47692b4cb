// A hook for paginated lists. It loads the first page immediately and the rest on demand.

import {
  create,
  type DescMessage,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
  toJsonString,
} from '@bufbuild/protobuf';
import { keepPreviousData, useInfiniteQuery } from '@tanstack/react-query';
import { useCallback, useEffect, useMemo } from 'react';
import { useBackend } from './backend';
import { call } from './calls';
import { type ApiError, isPermanentError, toApiError } from './errors';
import { useSession } from './session';

export interface Page<Row> {
  rows: readonly Row[];
  /** The token of the next page, or empty on the last page. */
  next: string;
  /** The row count over all pages, if the node reports it. */
  total?: number | undefined;
}

export interface Pages<Row> {
  /** The rows loaded so far. The array is referentially stable. */
  rows: readonly Row[];
  /** The row count over all pages, if known. */
  total: number | undefined;
  hasMore: boolean;
  /** Loads the next page, unless a request is in flight. */
  loadMore: () => void;
  /** Whether the rows still belong to the previous query. */
  isPlaceholder: boolean;
  isLoading: boolean;
  at: number;
  apiError: ApiError | undefined;
}

interface PagesOptions {
  enabled?: boolean | undefined;
  /** Load all pages, one after another. */
  all?: boolean | undefined;
  /** The polling interval. Polling stops once more than one page is loaded. */
  refetchIntervalMs?: number | undefined;
  timeoutMs?: number | undefined;
}

/**
 * Loads a paginated list. Results are cached by the request that `makeRequest` returns, so neither callback
 * may depend on anything else.
 */
export function usePages<I extends DescMessage, O extends DescMessage, Row>(
  method: DescMethodUnary<I, O>,
  makeRequest: (pageToken: string) => MessageInitShape<I>,
  toPage: (response: MessageShape<O>) => Page<Row>,
  { enabled = true, all = false, refetchIntervalMs, timeoutMs }: PagesOptions = {},
): Pages<Row> {
  const { transport } = useBackend();
  const { isAuthenticated } = useSession();
  const query = useInfiniteQuery({
    queryKey: [
      method.parent.typeName,
      method.name,
      'pages',
      toJsonString(method.input, create(method.input, makeRequest(''))),
    ],
    queryFn: async ({ pageParam, signal }) =>
      toPage(await call(transport, method, makeRequest(pageParam), { signal, timeoutMs })),
    initialPageParam: '',
    getNextPageParam: ({ next }: Page<Row>) => (next === '' ? undefined : next),
    placeholderData: keepPreviousData,
    enabled: enabled && isAuthenticated,
    refetchInterval: ({ state }) =>
      refetchIntervalMs === undefined || isPermanentError(state.error) || (state.data?.pages.length ?? 0) > 1
        ? false
        : refetchIntervalMs,
  });
  const { data, hasNextPage, isFetching, isError, fetchNextPage } = query;
  const loadMore = useCallback(() => {
    if (hasNextPage && !isFetching) void fetchNextPage();
  }, [hasNextPage, isFetching, fetchNextPage]);
  useEffect(() => {
    if (all && !isError) loadMore();
  }, [all, isError, loadMore]);
  const rows = useMemo(() => data?.pages.flatMap((page) => page.rows) ?? [], [data]);
  return {
    rows,
    total: data?.pages.at(-1)?.total,
    hasMore: hasNextPage,
    loadMore,
    isPlaceholder: query.isPlaceholderData,
    // A rejected request must not look like an empty list.
    isLoading: data === undefined,
    at: query.dataUpdatedAt,
    apiError: query.error === null ? undefined : toApiError(query.error),
  };
}
