// Lists that come in pages: the first at once, the rest as somebody scrolls.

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
import { useSession } from './session';
import { explain, isFinal, type Trouble } from './trouble';

export interface Page<Row> {
  rows: readonly Row[];
  /** Names the next page; empty: this is the last. */
  next: string;
  /** Of all pages; absent: the node does not say. */
  total?: number | undefined;
}

export interface Pages<Row> {
  /** The same array as long as nothing changes. */
  rows: readonly Row[];
  /** Undefined: not known. */
  total: number | undefined;
  hasMore: boolean;
  /** Reads the next page, unless one is on its way. */
  more: () => void;
  /** What is shown is of the question before. */
  isOld: boolean;
  isLoading: boolean;
  at: number;
  trouble: Trouble | undefined;
}

interface PagesOptions {
  enabled?: boolean | undefined;
  /** Read all pages, one after the other. */
  all?: boolean | undefined;
  /** Read it again after so many milliseconds, as long as it is one page. */
  every?: number | undefined;
  timeoutMs?: number | undefined;
}

/** `ask` makes a page's question from its token, and `read` takes the answer apart. Neither may depend on anything but `ask`'s answer. */
export function usePages<I extends DescMessage, O extends DescMessage, Row>(
  method: DescMethodUnary<I, O>,
  ask: (pageToken: string) => MessageInitShape<I>,
  read: (answer: MessageShape<O>) => Page<Row>,
  { enabled = true, all = false, every, timeoutMs }: PagesOptions = {},
): Pages<Row> {
  const { transport } = useBackend();
  const { mayAsk } = useSession();
  const query = useInfiniteQuery({
    queryKey: [
      method.parent.typeName,
      method.name,
      'pages',
      toJsonString(method.input, create(method.input, ask(''))),
    ],
    queryFn: async ({ pageParam, signal }) =>
      read(await call(transport, method, ask(pageParam), { signal, timeoutMs })),
    initialPageParam: '',
    getNextPageParam: ({ next }: Page<Row>) => (next === '' ? undefined : next),
    placeholderData: keepPreviousData,
    enabled: enabled && mayAsk,
    refetchInterval: ({ state }) =>
      every === undefined || isFinal(state.error) || (state.data?.pages.length ?? 0) > 1 ? false : every,
  });
  const { data, hasNextPage, isFetching, isError, fetchNextPage } = query;
  const more = useCallback(() => {
    if (hasNextPage && !isFetching) void fetchNextPage();
  }, [hasNextPage, isFetching, fetchNextPage]);
  useEffect(() => {
    if (all && !isError) more();
  }, [all, isError, more]);
  const rows = useMemo(() => data?.pages.flatMap((page) => page.rows) ?? [], [data]);
  return {
    rows,
    total: data?.pages.at(-1)?.total,
    hasMore: hasNextPage,
    more,
    isOld: query.isPlaceholderData,
    // After a refusal there is no list, not an empty one.
    isLoading: data === undefined,
    at: query.dataUpdatedAt,
    trouble: query.error === null ? undefined : explain(query.error),
  };
}
