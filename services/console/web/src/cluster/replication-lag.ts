// Derives a mirror's replication lag and link status for display.

import {
  type Link,
  Link_Control,
  Link_State,
  type WorldLink,
  WorldLink_State,
} from '../gen/meridian/v1/cluster_pb';
import { formatDuration, pluralise } from '../text/format';
import type { Tone } from '../ui/status-badge';

export interface ReplicationLag {
  /** The number of events not yet mirrored, if known. */
  events: bigint | undefined;
  bytes: bigint | undefined;
  /** The age of the oldest event that is not yet mirrored. */
  oldestMs: bigint | undefined;
  /** A lower bound on the number of events not yet mirrored. */
  atLeast: bigint;
}

export function replicationLag({
  link,
  region,
  reportedBy,
}: Pick<WorldLink, 'link' | 'region' | 'reportedBy'>): ReplicationLag {
  const backlog = link?.backlog;
  if (link === undefined || backlog === undefined) {
    return { events: undefined, bytes: undefined, oldestMs: undefined, atLeast: 0n };
  }
  if (isKnown(link)) {
    const oldestMs = backlog.ageUnknown ? undefined : backlog.oldestMs;
    return { events: backlog.events, bytes: backlog.bytes, oldestMs, atLeast: backlog.events };
  }
  // An origin's report about an unreachable region is an upper bound, not a lower bound.
  const atLeast = region === reportedBy ? backlog.events : 0n;
  return { events: undefined, bytes: undefined, oldestMs: undefined, atLeast };
}

/**
 * Whether the backlog is complete. Nodes of version 0.1.0 omit `known`, and their backlog may be stale while
 * disconnected.
 */
function isKnown({ known, state, relay }: Link): boolean {
  const isConnected = state !== Link_State.UNSPECIFIED && state !== Link_State.CONNECTING;
  return known ?? (isConnected && relay === '');
}

/** `up to date`, `1,204 events behind`, `lag unknown`. A link that is not working is never `up to date`. */
export function formatReplicationLag({ events, atLeast }: ReplicationLag, tone: Tone = 'good'): string {
  if (events === 0n) return tone === 'bad' || tone === 'unknown' ? '0 events waiting' : 'up to date';
  if (events !== undefined) return `${pluralise(events, 'event')} behind`;
  return atLeast > 0n ? `at least ${pluralise(atLeast, 'event')} behind` : 'lag unknown';
}

/** Formats the estimated catch-up time. `undefined` if there is no backlog or no estimate. */
export function formatCatchUp({ caughtUpInMs }: Pick<WorldLink, 'caughtUpInMs'>): string | undefined {
  return caughtUpInMs === undefined || caughtUpInMs === 0n
    ? undefined
    : `catches up in ${formatDuration(caughtUpInMs)}`;
}

const STATES: Readonly<Record<WorldLink_State, readonly [string, Tone]>> = {
  [WorldLink_State.UNSPECIFIED]: ['unknown', 'unknown'],
  [WorldLink_State.CONNECTING]: ['connecting', 'busy'],
  [WorldLink_State.LIVE]: ['live', 'good'],
  [WorldLink_State.CATCHING_UP]: ['catching up', 'busy'],
  [WorldLink_State.RELAYED]: ['relayed', 'busy'],
  [WorldLink_State.STALLED]: ['stalled', 'bad'],
  [WorldLink_State.FAULTED]: ['faulted', 'bad'],
  [WorldLink_State.UNREACHABLE]: ['unreachable', 'bad'],
};

/** States that a mirror reports while it tries to reach its origin. */
const SEEKING_STATES: readonly WorldLink_State[] = [
  WorldLink_State.CONNECTING,
  WorldLink_State.RELAYED,
  WorldLink_State.UNREACHABLE,
];

const CONTROLS: Readonly<Partial<Record<Link_Control, string>>> = {
  [Link_Control.PAUSED]: 'paused',
  [Link_Control.THROTTLED]: 'throttled',
};

/** Returns a link's status label and tone. States newer than this console are shown as unknown. */
export function linkState(
  {
    origin,
    state,
    region,
    reportedBy,
    link,
  }: Pick<WorldLink, 'state' | 'region' | 'reportedBy'> & Partial<Pick<WorldLink, 'origin' | 'link'>>,
  unreachable: ReadonlySet<string> = new Set(),
): { word: string; tone: Tone } {
  // Nothing arrives from an unreachable origin, whichever route the mirror is trying.
  if (origin !== undefined && unreachable.has(origin) && SEEKING_STATES.includes(state)) {
    return { word: `${origin} unreachable`, tone: 'unknown' };
  }
  // The origin reports on behalf of an unreachable mirror, and does not know its state.
  const isUnreachable = reportedBy !== '' && reportedBy !== region;
  if (isUnreachable && state === WorldLink_State.UNSPECIFIED)
    return { word: `${region} unreachable`, tone: 'bad' };
  const [word, tone] = STATES[state] ?? STATES[WorldLink_State.UNSPECIFIED];
  // An operator chose these states, so they are neither good nor bad. A fault takes precedence.
  const control = link?.state === Link_State.LIVE && tone !== 'bad' ? CONTROLS[link.control] : undefined;
  return control === undefined ? { word, tone } : { word: control, tone: 'quiet' };
}
