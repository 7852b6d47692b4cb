// Converts a queue's scheduled events to table rows.

import type { ScheduledEvent } from '../gen/meridian/v1/queues_pb';
import type { RegionNames } from '../streams/events/item';
import { formatPosition } from '../streams/groups/queued-event';
import { formatDuration } from '../text/format';

export interface ScheduledRow {
  /** The event's position, as `PARTITION/REGION/OFFSET`. */
  position: string;
  deliverAtMs: bigint;
  dueIn: string;
}

export function scheduledRows(
  events: readonly ScheduledEvent[],
  nameOf: RegionNames,
  nowMs: number,
): ScheduledRow[] {
  return events.map(({ lane, offset, deliverAtMs }) => {
    const { region = 0, incarnation = 1 } = lane?.origin ?? {};
    const remainingMs = Number(deliverAtMs) - nowMs;
    return {
      position: formatPosition({
        partition: lane?.partition ?? 0,
        region: nameOf(region),
        incarnation,
        offset,
      }),
      deliverAtMs,
      dueIn: remainingMs > 0 ? formatDuration(remainingMs) : 'due now',
    };
  });
}
