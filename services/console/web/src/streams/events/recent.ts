// Computes the position from which a subscription delivers a stream's latest events, however old they are.

import type { Transport } from '@connectrpc/connect';
import { call } from '../../api/calls';
import { ClusterService, type LaneEnds } from '../../gen/meridian/v1/cluster_pb';
import { countBetween } from '../offsets';
import { encodeCursor, laneKey, type Offsets } from '../trim/cursor';
import type { ComputedStart, StreamRef } from './subscription';

const MAX_EVENTS_PER_LANE = 100;
/** A lane's last offset may be a transaction marker, which readers do not receive. */
const MIN_EVENTS_PER_LANE = 2;
/** The limits for all lanes together. */
const MAX_EVENTS = 2000;
const MAX_STORED_BYTES = 4 << 20;

/** Returns the offset in each lane from which its share of the limits remains to be read. */
export function recentOffsets(lanes: readonly Pick<LaneEnds, 'lane' | 'start' | 'end' | 'bytes'>[]): Offsets {
  const laneCount = lanes.filter(({ start, end }) => end > start).length;
  return new Map(
    lanes.map(({ lane, start, end, bytes }) => {
      const stored = Number(countBetween(start, end));
      if (stored <= 0) return [laneKey(lane), end];
      const meanBytes = Math.max(1, Number(bytes) / stored);
      const share = Math.floor(Math.min(MAX_EVENTS, MAX_STORED_BYTES / meanBytes) / laneCount);
      const count = Math.min(stored, MAX_EVENTS_PER_LANE, Math.max(MIN_EVENTS_PER_LANE, share));
      return [laneKey(lane), count === stored ? start : end - BigInt(count)];
    }),
  );
}

export function recentStart(transport: Transport, stream: StreamRef): ComputedStart {
  return {
    at: 'computed',
    compute: async (signal) => {
      const { streamId, lanes } = await call(
        transport,
        ClusterService.method.listLanes,
        { stream },
        { signal },
      );
      return encodeCursor(streamId, recentOffsets(lanes));
    },
  };
}
