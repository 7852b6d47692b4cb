// Runs a search on the node, as one call or as a series of calls that each continue from the last cursor.

import { type Client, Code, ConnectError } from '@connectrpc/connect';
import { needsLogin, toApiError } from '../../api/errors';
import {
  type SearchEventsResponse,
  SearchProgress_End,
  type SearchService,
} from '../../gen/meridian/v1/search_pb';
import { copyBytes } from './item';
import type { SearchRequest } from './search-query';
import { sleep } from './subscription';

const FOLLOW_INTERVAL_MS = 2000;
const DECODERS_UNSUPPORTED =
  'Cannot search with a key or value decoder: a node runs a release older than 0.4.0. Upgrade all nodes.';
const FILTERS_UNSUPPORTED =
  'Cannot apply a filter: a node runs a release older than 0.4.0. Upgrade all nodes.';

export type SearchUpdate =
  | SearchEventsResponse['response']
  /** A call starts, and counts its progress from zero. It repeats any matches after the last cursor. */
  | { case: 'call' }
  | { case: 'retrying'; error: unknown };

export interface SearchOptions {
  /** Continues past the limit and then polls for new events, until `signal` aborts. */
  isFollowing: boolean;
  signal: AbortSignal;
  onUpdate: (update: SearchUpdate) => void;
}

/** Returns when the search ends or `signal` aborts. Throws errors that it does not retry. */
export async function runSearch(
  client: Client<typeof SearchService>,
  request: SearchRequest,
  { isFollowing, signal, onUpdate }: SearchOptions,
): Promise<void> {
  let { cursor } = request;
  while (!signal.aborted) {
    let end: SearchProgress_End | undefined;
    onUpdate({ case: 'call' });
    try {
      for await (const { response } of client.searchEvents({ ...request, cursor }, { signal })) {
        if (signal.aborted) return;
        if (response.case === 'progress') {
          // A node that does not count undecodable events also ignores the decoders.
          if (
            response.value.undecodableEvents === undefined &&
            (request.keyDecoder || request.valueDecoder)
          ) {
            throw new ConnectError(DECODERS_UNSUPPORTED, Code.FailedPrecondition);
          }
          if (request.filter && !response.value.filtered) {
            throw new ConnectError(FILTERS_UNSUPPORTED, Code.FailedPrecondition);
          }
          ({ cursor, end } = response.value);
        }
        if (response.case === 'matches') response.value.events.forEach(copyBytes);
        onUpdate(response);
      }
    } catch (error) {
      if (signal.aborted) return;
      // The call outlived its access token. The next call uses the renewed token, or is rejected at once.
      if (end !== undefined && needsLogin(error)) continue;
      if (!isFollowing || !toApiError(error).isRetryable) throw error;
      onUpdate({ case: 'retrying', error });
    }
    if (!isFollowing) return;
    if (end !== SearchProgress_End.LIMIT) await sleep(FOLLOW_INTERVAL_MS, signal);
  }
}
