// Parses and validates a trim point, as `meridian stream trim` does.

import type { KeptLane } from '../../gen/meridian/v1/cluster_pb';
import { cursorText, parseFrom, type StartPosition } from '../events/start-position';
import { type DeletionPreview, dueEvents, totalDueEvents } from '../retention-status/deletion-preview';
import { decodeCursor, encodeCursor, laneKey, type Offsets } from './cursor';

export type TrimPoint = Extract<StartPosition, { at: 'time' | 'cursor' }>;

/** Parses a time or a cursor. Returns the trim point or an error message. */
export function parseTrimPoint(text: string, now: number): TrimPoint | string {
  const before = text.trim() === 'now' ? ({ at: 'time', ms: now } as const) : parseFrom(text, now);
  if (before?.at === 'cursor') return before;
  if (before?.at !== 'time')
    return 'Enter a time such as -30d, 2024-03-04 or 2024-03-04T12:00:00Z, or a complete cursor.';
  return before.ms > now ? 'The time must not be in the future.' : before;
}

export function trimArgs(stream: string, before: TrimPoint): string[] {
  const place = before.at === 'time' ? new Date(before.ms).toISOString() : cursorText(before.cursor);
  return ['stream', 'trim', stream, '--before', place];
}

/** Returns the cursor to trim before, or an error message. Every region must have responded or failed. */
export function trimCursor(
  streamId: bigint,
  before: TrimPoint,
  losses: DeletionPreview,
): Uint8Array | string {
  const { answers: responses, unreachable } = losses;
  if (responses.some((response) => response.streamId !== streamId)) {
    return 'The stream has been deleted and recreated with the same name.';
  }
  const lanes = responses.flatMap((response) => response.lanes);
  if (before.at === 'time' && unreachable.length > 0) {
    return 'Trimming by time requires a response from every region. Refresh the preview, or trim by cursor.';
  }
  if (before.at === 'cursor' && unreachable.length === 0) {
    const ends = maxOffsets(lanes, ({ next }) => next);
    if ([...decodeCursor(before.cursor)].some(([lane, next]) => next > (ends.get(lane) ?? 0n))) {
      return 'The cursor is beyond the end of the stream.';
    }
  }
  if (unreachable.length === 0 && responses.every((response) => totalDueEvents(response) === 0n)) {
    return 'Nothing to trim: the stream has no complete batch before this position.';
  }
  if (before.at === 'cursor') return before.cursor;
  // Use the highest offset of any region: one that retains events the others deleted locates the time best.
  const going = lanes.filter((lane) => dueEvents(lane) > 0n);
  const startOffsets = maxOffsets(going, ({ keptFrom }) => keptFrom);
  return encodeCursor(streamId, startOffsets);
}

/** Returns each lane's highest offset over all regions. */
function maxOffsets(lanes: readonly KeptLane[], offsetOf: (lane: KeptLane) => bigint): Offsets {
  const offsets = new Map<bigint, bigint>();
  for (const kept of lanes) {
    const [key, offset] = [laneKey(kept.lane), offsetOf(kept)];
    if (offset > (offsets.get(key) ?? 0n)) offsets.set(key, offset);
  }
  return offsets;
}
