// Formats consumer group lag and membership, and converts reset positions.

import type { MessageInitShape } from '@bufbuild/protobuf';
import type { LaneEnds } from '../../gen/meridian/v1/cluster_pb';
import {
  type Group,
  type GroupLag,
  type GroupPartition,
  GroupScope,
  type GroupStartSchema,
  type ResetGroupResponse,
} from '../../gen/meridian/v1/groups_pb';
import { formatBytes, formatCount, formatDuration, pluralise } from '../../text/format';
import { cursorText, parseFrom } from '../events/start-position';
import { decodeCursor, laneKey } from '../trim/cursor';

export type Start = MessageInitShape<typeof GroupStartSchema>;

/** A group's scope in CLI syntax. */
export type Scope = 'region' | 'global';

export const SCOPES: Readonly<Record<Scope, GroupScope>> = {
  region: GroupScope.REGION,
  global: GroupScope.GLOBAL,
};

export function scopeText(scope: GroupScope): string {
  return scope === GroupScope.GLOBAL ? 'global (shared by all regions)' : 'regional (this region only)';
}

/** Returns the CLI noun for a group. The API represents queues as groups too. */
export function kindOf(group: Pick<Group, 'queue'> | undefined): 'group' | 'queue' {
  return group?.queue === undefined ? 'group' : 'queue';
}

type Lag = Pick<GroupLag, 'events' | 'bytes' | 'oldestMs'>;

/** For example `1,200 events, 1.5 MiB`. */
export function formatConsumerLag({ events, bytes: size }: Lag): string {
  return events === 0n ? '0 events' : `${pluralise(events, 'event')}, ${formatBytes(size)}`;
}

/** Formats the age of the oldest pending event. */
export function formatOldestAge({ events, oldestMs }: Lag): string {
  return events === 0n ? '–' : formatDuration(oldestMs);
}

export function formatLastCommit(committedMs: bigint, now: number): string {
  if (committedMs === 0n) return 'never';
  const age = now - Number(committedMs);
  return age < 10_000 ? 'just now' : `${formatDuration(age)} ago`;
}

export interface MemberRow {
  id: string;
  /** The instance name, or else the host or member ID. */
  name: string;
  host: string;
  silentMs: bigint;
  /** `0 to 3, 7`. */
  partitions: string;
}

/** Returns one row per member, sorted by name. */
export function memberRows({ members, partitions }: Pick<Group, 'members' | 'partitions'>): MemberRow[] {
  const held = new Map<string, number[]>();
  for (const { member, partition } of partitions) {
    held.set(member, [...(held.get(member) ?? []), partition]);
  }
  return members
    .map(({ member, instance, host, silentMs }) => ({
      id: member,
      name: instance || host || member,
      host,
      silentMs,
      partitions: rangesText(held.get(member) ?? []),
    }))
    .sort((a, b) => a.name.localeCompare(b.name) || a.id.localeCompare(b.id));
}

export interface PartitionRow {
  partition: number;
  /** The member's display name, or empty if the partition is unassigned. */
  member: string;
  /** One offset, or one for each origin if several regions publish to the stream: `us: 120 · eu: 7`. */
  committed: string;
  end: string;
  lag: GroupLag | undefined;
}

export function partitionRows(
  group: Pick<Group, 'members' | 'partitions' | 'cursor'>,
  lanes: readonly LaneEnds[],
): PartitionRow[] {
  const names = new Map(memberRows(group).map(({ id, name }) => [id, name]));
  const committed = decodeCursor(group.cursor);
  const originOf = ({ originRegion, lane }: LaneEnds) =>
    lane?.origin?.incarnation === 1 ? originRegion : `${originRegion}@${lane?.origin?.incarnation}`;
  const written = lanes.filter(({ end }) => end > 0n);
  const hasOrigins = new Set(written.map(originOf)).size > 1;
  return group.partitions.map(({ partition, member, lag }) => {
    const own = written.filter(({ lane }) => lane?.partition === partition);
    const offsets = (offsetOf: (lane: LaneEnds) => bigint) =>
      own
        .map((lane) => `${hasOrigins ? `${originOf(lane)}: ` : ''}${formatCount(offsetOf(lane))}`)
        .join(' · ') || '–';
    return {
      partition,
      member: names.get(member) ?? member,
      committed: offsets(({ lane }) => committed.get(laneKey(lane)) ?? 0n),
      end: offsets(({ end }) => end),
      lag,
    };
  });
}

/** `[0, 1, 2, 7]` → `0 to 2, 7`. */
export function rangesText(numbers: readonly number[]): string {
  const ranges: [first: number, last: number][] = [];
  for (const number of [...numbers].sort((a, b) => a - b)) {
    const range = ranges.at(-1);
    if (range !== undefined && range[1] === number - 1) range[1] = number;
    else ranges.push([number, number]);
  }
  const description = ranges.map(([first, last]) => {
    if (first === last) return formatCount(first);
    return last - first === 1
      ? `${formatCount(first)}, ${formatCount(last)}`
      : `${formatCount(first)} to ${formatCount(last)}`;
  });
  return description.length === 0 ? 'none' : description.join(', ');
}

export function unassignedPartitions(
  partitions: readonly Pick<GroupPartition, 'member' | 'partition'>[],
): number[] {
  return partitions.filter(({ member }) => member === '').map(({ partition }) => partition);
}

/**
 * Converts a relative time to an absolute one, so that the position is the same whenever it is used.
 * `undefined` if invalid.
 */
export function toAbsolutePosition(from: string, now: number): string | undefined {
  const position = parseFrom(from, now);
  if (position?.at !== 'time') return position && from.trim();
  const at = new Date(position.ms);
  return Number.isNaN(at.getTime()) ? undefined : at.toISOString();
}

/** Converts a position to its API form. */
export function startOf(from: string): Start | undefined {
  const position = parseFrom(from, Date.now());
  switch (position?.at) {
    case undefined:
      return undefined;
    case 'start':
      return { from: { case: 'earliest', value: {} } };
    case 'end':
      return { from: { case: 'latest', value: {} } };
    case 'time':
      return { from: { case: 'timeMs', value: BigInt(Math.floor(position.ms)) } };
    case 'cursor':
      return { from: { case: 'cursor', value: position.cursor } };
  }
}

/** Returns one sentence for each effect of a reset. */
export function describeReset(
  group: string,
  { again, skipped }: Pick<ResetGroupResponse, 'again' | 'skipped'>,
) {
  const description = [
    ...(again > 0n
      ? [`Up to ${pluralise(again, 'event')} that ${group} has already processed will be redelivered.`]
      : []),
    ...(skipped > 0n
      ? [`Up to ${pluralise(skipped, 'event')} that ${group} has not processed will be skipped.`]
      : []),
  ];
  return description.length > 0 ? description : ['No effect: no events will be redelivered or skipped.'];
}

/** Returns the command that undoes a reset, or `undefined` if the group had no position. */
export function undoArgs(
  stream: string,
  group: Pick<Group, 'group' | 'queue'>,
  before: Uint8Array,
): string[] | undefined {
  if (before.length === 0) return undefined;
  return [kindOf(group), 'reset', stream, group.group, '--to', cursorText(before)];
}
