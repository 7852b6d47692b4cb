// Tests a filter on a stream's recent events, and describes the result.

import { createClient, type Transport } from '@connectrpc/connect';
import { SearchProgress_End as End, SearchService } from '../../gen/meridian/v1/search_pb';
import { formatCount, pluralise } from '../../text/format';
import type { RegionNames } from '../events/item';
import { recentStart } from '../events/recent';
import { runSearch, type SearchUpdate } from '../events/search-call';
import { INITIAL_SEARCH, reduceSearch, type SearchState } from '../events/search-state';
import type { StreamRef } from '../events/subscription';
import { escapeInvisible } from '../events/text';

/** The node's maximum, so that the preview normally counts all matches. */
const MATCH_LIMIT = 10_000;

/** Searches the events with which the Events page opens. */
export async function previewFilter(
  transport: Transport,
  stream: StreamRef,
  filter: string,
  nameOf: RegionNames,
  signal: AbortSignal,
): Promise<SearchState> {
  const cursor = await recentStart(transport, stream).compute(signal);
  let state = INITIAL_SEARCH;
  const onUpdate = (update: SearchUpdate) => {
    state = reduceSearch(state, update, nameOf);
  };
  const request = { stream, filter, cursor, limit: MATCH_LIMIT };
  await runSearch(createClient(SearchService, transport), request, { isFollowing: false, signal, onUpdate });
  signal.throwIfAborted();
  return state;
}

export function previewSummary({ matches, scanned, end }: SearchState): string {
  if (scanned === 0n && end === End.COMPLETE) return 'The stream has no events on which to test the filter.';
  return `The filter matches ${formatCount(matches)} of ${pluralise(scanned, 'recent event')}.`;
}

/** Returns one text for each reason why the preview can lack matches. */
export function previewWarnings({ undecodable, firstDecodeError, unsearched, end }: SearchState): string[] {
  return [
    undecodable > 0n &&
      `The filter cannot be evaluated on ${pluralise(undecodable, 'event')}. A consumer skips and reports such events, and a queue moves them to its dead letters. The first is at ${escapeInvisible(firstDecodeError)}.`,
    unsearched > 0n && `${pluralise(unsearched, 'event')} could not be read.`,
    end === End.BLOCKED &&
      'Some events were not tested, because their shard is unreachable or an earlier transaction is still open.',
    end === End.LIMIT && `The preview stopped after ${formatCount(MATCH_LIMIT)} matches.`,
  ].filter((text) => text !== false);
}
