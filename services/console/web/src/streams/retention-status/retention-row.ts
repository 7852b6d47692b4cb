// Summarises a stream's retention and upcoming deletions in a region, as `meridian stream explain` does.

import { formatList } from '../../cluster/node-names';
import type { GetRetentionResponse, KeptLane } from '../../gen/meridian/v1/cluster_pb';
import { formatBytes, formatDuration, pluralise } from '../../text/format';
import type { Tone } from '../../ui/status-badge';
import { countBetween } from '../offsets';
import { formatRetention } from '../retention';
import { dueEvents, totalDueEvents } from './deletion-preview';

export interface RetentionRow {
  region: string;
  /** `7 d, up to 10.0 GiB per lane`. */
  retention: string;
  events: bigint;
  bytes: bigint;
  /** The part of `bytes` that is on the nodes' disks. */
  localBytes: bigint;
  /** The time at which the oldest event was received, if there is one. */
  oldestMs: bigint | undefined;
  deletions: readonly PendingDeletion[];
  /** The time at which a disk will fill, if that happens before retention deletes any events. */
  diskFullAtMs: bigint | undefined;
  /** Whether a time or size limit is set. */
  hasLimit: boolean;
}

/** A description of events that a region will delete, and when. */
export interface PendingDeletion {
  tone: Tone;
  text: string;
}

export function retentionRow(response: GetRetentionResponse): RetentionRow {
  const { region, lanes, retentionMs, retentionBytes, diskFullAtMs } = response;
  return {
    region,
    retention: formatRetention({
      ...(retentionMs !== undefined && { retentionMs }),
      ...(retentionBytes !== undefined && { retentionBytes }),
    }),
    events: lanes.reduce((sum, { first, next }) => sum + countBetween(first, next), 0n),
    bytes: lanes.reduce((sum, lane) => sum + lane.bytes, 0n),
    localBytes: lanes.reduce((sum, lane) => sum + (lane.tiered?.localBytes ?? lane.bytes), 0n),
    oldestMs: oldest(lanes),
    deletions: deletions(response),
    diskFullAtMs,
    hasLimit: retentionMs !== undefined || retentionBytes !== undefined,
  };
}

/** Whether the region has a limit, a pending deletion or a disk warning. */
export function isNoteworthy({ hasLimit, diskFullAtMs, deletions: going }: RetentionRow): boolean {
  return hasLimit || diskFullAtMs !== undefined || going.length > 0;
}

function deletions({ lanes, retentionMs, retentionBytes, nowMs }: GetRetentionResponse): PendingDeletion[] {
  const due = lanes.filter((lane) => dueEvents(lane) > 0n);
  const unread = due.filter(({ unreadBy }) => unreadBy.length > 0);
  const held = unread.filter(({ isHeld }) => isHeld);
  const lost = unread.filter(({ isHeld }) => !isHeld);
  const rest = due.filter(({ unreadBy }) => unreadBy.length === 0);
  const description: PendingDeletion[] = [];
  if (lost.length > 0) {
    description.push({ tone: 'bad', text: `now: ${sum(lost)}, not yet mirrored to ${readers(lost)}` });
  }
  if (held.length > 0)
    description.push({ tone: 'busy', text: `postponed until mirrored to ${readers(held)}: ${sum(held)}` });
  if (rest.length > 0) description.push({ tone: 'quiet', text: `now: ${sum(rest)}` });
  if (description.length > 0) return description;
  const first = oldest(lanes);
  if (first === undefined) return [];
  const left = retentionMs === undefined ? undefined : first + retentionMs - nowMs;
  const when = [
    left === undefined ? '' : `in ${formatDuration(left)}`,
    retentionBytes === undefined ? '' : `when a lane exceeds ${formatBytes(retentionBytes)}`,
  ].filter((text) => text !== '');
  return when.length === 0 ? [] : [{ tone: 'quiet', text: when.join(', or ') }];
}

function sum(lanes: readonly KeptLane[]): string {
  return pluralise(totalDueEvents({ lanes }), 'event');
}

function readers(lanes: readonly KeptLane[]): string {
  return formatList([...new Set(lanes.flatMap(({ unreadBy }) => unreadBy))]);
}

function oldest(lanes: readonly KeptLane[]): bigint | undefined {
  return lanes
    .flatMap(({ oldestMs }) => oldestMs ?? [])
    .reduce<bigint | undefined>((min, index) => (min === undefined || index < min ? index : min), undefined);
}
