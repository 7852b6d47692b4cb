// Computes the position from which a subscription delivers a stream's latest events, however old they are.

import { createClient, type Transport } from '@connectrpc/connect';
import { call } from '../../api/calls';
import { ClusterService, type LaneEnds } from '../../gen/meridian/v1/cluster_pb';
import { EventService } from '../../gen/meridian/v1/events_pb';
import { countBetween } from '../offsets';
import { encodeCursor, laneKey, type Offsets } from '../trim/cursor';
import { type ComputedStart, readBacklog, type StreamRef, Subscription } from './subscription';

const MAX_EVENTS_PER_LANE = 100;
/** A lane's last offset may be a transaction marker, which readers do not receive. */
const MIN_EVENTS_PER_LANE = 2;
/** The limits for all lanes together. */
const MAX_EVENTS = 2000;
const MAX_STORED_BYTES = 4 << 20;
/** How much further back each attempt starts, if the last one found no event. */
const WIDENING_FACTOR = 4;

/** Returns the offset in each lane from which `scale` times its share of the limits remains to be read. */
export function recentOffsets(
  lanes: readonly Pick<LaneEnds, 'lane' | 'start' | 'end' | 'bytes'>[],
  scale = 1,
): Offsets {
  const laneCount = lanes.filter(({ start, end }) => end > start).length;
  return new Map(
    lanes.map(({ lane, start, end, bytes }) => {
      const stored = Number(countBetween(start, end));
      if (stored <= 0) return [laneKey(lane), end];
      const meanBytes = Math.max(1, Number(bytes) / stored);
      const share = Math.floor(Math.min(MAX_EVENTS, MAX_STORED_BYTES / meanBytes) / laneCount);
      const count = scale * Math.min(MAX_EVENTS_PER_LANE, Math.max(MIN_EVENTS_PER_LANE, share));
      if (count >= stored) return [laneKey(lane), start];
      // Wider windows count from the start, because the last events may precede the offset jump of a restore.
      return [laneKey(lane), scale === 1 ? end - BigInt(count) : start + BigInt(stored - count)];
    }),
  );
}

export interface RecentStart extends ComputedStart {
  /** Whether the stream had never been written when the position was computed. */
  isStreamEmpty: boolean;
}

/** Moves back until it finds an event, because readers receive nothing for aborted transactions. */
export function recentStart(transport: Transport, stream: StreamRef): RecentStart {
  const recent: RecentStart = {
    at: 'computed',
    isStreamEmpty: false,
    compute: async (signal) => {
      const { streamId, lanes } = await call(
        transport,
        ClusterService.method.listLanes,
        { stream },
        { signal },
      );
      recent.isStreamEmpty = lanes.every(({ end }) => end === 0n);
      for (let scale = 1; ; scale *= WIDENING_FACTOR) {
        const offsets = recentOffsets(lanes, scale);
        const cursor = encodeCursor(streamId, offsets);
        const isAtStart = lanes.every(
          ({ lane, start, end }) => countBetween(start, end) === 0n || offsets.get(laneKey(lane)) === start,
        );
        if (isAtStart || !(await hasNoEventsAfter(transport, stream, cursor, signal))) return cursor;
      }
    },
  };
  return recent;
}

/** Returns false if the answer is unknown. */
async function hasNoEventsAfter(
  transport: Transport,
  stream: StreamRef,
  cursor: Uint8Array,
  signal: AbortSignal,
): Promise<boolean> {
  const probe = new Subscription(createClient(EventService, transport), stream, {
    at: 'computed',
    compute: async () => cursor,
  });
  let hasEvents = false;
  const isComplete = await readBacklog(probe, signal, () => {
    hasEvents = true;
    return 'stop';
  });
  return isComplete && !hasEvents && !signal.aborted;
}
