// A reducer for the matches and progress of a search, across all of its calls.

import type { Lane } from '../../gen/meridian/v1/common_pb';
import { SearchProgress_End } from '../../gen/meridian/v1/search_pb';
import { countBetween } from '../offsets';
import { laneKey } from '../trim/cursor';
import { eventItem, gapItem, type Item, MAX_BYTES, MAX_ITEMS, memoryOf, type RegionNames } from './item';
import type { SearchUpdate } from './search-call';

export interface SearchState {
  phase: 'searching' | 'following' | 'stopped';
  /** Why the last call ended. UNSPECIFIED in a stopped search means that it was cancelled or failed. */
  end: SearchProgress_End;
  error: unknown;
  /** The most recently received matches and gaps that fit the memory limits, in order of arrival. */
  items: readonly Item[];
  /** The numbers of matches and of items received, including evicted ones. */
  matches: number;
  received: number;
  /** The number of offsets in gaps. */
  unsearched: bigint;
  /** The number of events that might match but could not be decoded, and its value when the current call started. */
  undecodable: bigint;
  undecodableBefore: bigint;
  firstDecodeError: string;
  /** Whether a node of release 0.3.0, which does not count undecodable events, served a call. */
  hasUncounted: boolean;
  scanned: bigint;
  total: bigint;
  /** The value of `scanned` when the current call started. */
  scannedBefore: bigint;
  cursor: Uint8Array | undefined;
  /** The offset after each lane's last match and last gap, to recognise those that a call repeats. */
  nextOffsets: ReadonlyMap<string, bigint>;
}

export type SearchAction =
  SearchUpdate | { case: 'start'; isFollowing: boolean } | { case: 'stop'; error?: unknown };

export const INITIAL_SEARCH: SearchState = {
  phase: 'searching',
  end: SearchProgress_End.UNSPECIFIED,
  error: undefined,
  items: [],
  matches: 0,
  received: 0,
  unsearched: 0n,
  undecodable: 0n,
  undecodableBefore: 0n,
  firstDecodeError: '',
  hasUncounted: false,
  scanned: 0n,
  total: 0n,
  scannedBefore: 0n,
  cursor: undefined,
  nextOffsets: new Map(),
};

export function reduceSearch(state: SearchState, action: SearchAction, nameOf: RegionNames): SearchState {
  switch (action.case) {
    case 'start':
      return action.isFollowing
        ? { ...state, phase: 'following', error: undefined }
        : { ...state, phase: 'searching', error: undefined, end: SearchProgress_End.UNSPECIFIED };
    case 'stop':
      return { ...state, phase: 'stopped', error: action.error };
    case 'call':
      return { ...state, scannedBefore: state.scanned, undecodableBefore: state.undecodable };
    case 'retrying':
      return { ...state, error: action.error };
    case 'progress': {
      const { scannedEvents, totalEvents, cursor, end, undecodableEvents, firstDecodeError } = action.value;
      return {
        ...state,
        scanned: state.scannedBefore + scannedEvents,
        total: state.scannedBefore + totalEvents,
        undecodable: state.undecodableBefore + (undecodableEvents ?? 0n),
        firstDecodeError: state.firstDecodeError || firstDecodeError,
        hasUncounted: state.hasUncounted || undecodableEvents === undefined,
        cursor,
        end: end === SearchProgress_End.UNSPECIFIED ? state.end : end,
        error: undefined,
      };
    }
    case 'matches': {
      const key = offsetKey('match', action.value.lane);
      const next = state.nextOffsets.get(key) ?? 0n;
      const events = action.value.events.filter(({ offset }) => offset >= next);
      const last = events.at(-1);
      if (last === undefined) return state;
      const items = events.map((event, at) => eventItem(event, action.value, state.received + at, nameOf));
      return { ...append(state, items, key, last.offset + 1n), matches: state.matches + items.length };
    }
    case 'gap': {
      const key = offsetKey('gap', action.value.lane);
      const next = state.nextOffsets.get(key) ?? 0n;
      const gap = { ...action.value, first: action.value.first > next ? action.value.first : next };
      if (gap.first >= gap.next) return state;
      return {
        ...append(state, [gapItem(gap, state.received, nameOf)], key, gap.next),
        unsearched: state.unsearched + countBetween(gap.first, gap.next),
      };
    }
    default:
      return state;
  }
}

/** Returns whether the events that the search has passed can include matches that it did not find. */
export function mayLackMatches({ unsearched, undecodable, hasUncounted }: SearchState): boolean {
  return unsearched > 0n || undecodable > 0n || hasUncounted;
}

function offsetKey(kind: 'match' | 'gap', lane: Lane | undefined): string {
  return `${kind} ${laneKey(lane)}`;
}

function append(state: SearchState, added: readonly Item[], key: string, next: bigint): SearchState {
  const items = [...state.items, ...added].slice(-MAX_ITEMS);
  let bytes = 0;
  const lastEvicted = items.findLastIndex((item) => {
    bytes += memoryOf(item);
    return bytes > MAX_BYTES;
  });
  return {
    ...state,
    items: items.slice(lastEvicted + 1),
    received: state.received + added.length,
    nextOffsets: new Map(state.nextOffsets).set(key, next),
  };
}

/** Sorts by event time, with gaps first because they have no time. */
export function newestFirst(items: readonly Item[]): Item[] {
  const time = (item: Item) => (item.kind === 'gap' ? Number.MAX_VALUE : Number(item.event.timestampMs));
  return items.toSorted((a, b) => time(b) - time(a) || b.number - a.number);
}
