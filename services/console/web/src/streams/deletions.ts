// Summarises unconfirmed stream deletions and the events that regions accepted after them.

import type { Deletion } from '../gen/meridian/v1/streams_pb';
import { countBetween } from './offsets';

export interface DeletionRow {
  id: bigint;
  name: string;
  deletion: Deletion;
  /** Regions that have not confirmed the deletion or accepted events after it, with the event count. */
  regions: readonly (readonly [region: string, events: bigint])[];
  events: bigint;
}

export function deletionRow(deletion: Deletion): DeletionRow {
  const regions = new Map(deletion.unheard.map(({ region }) => [region, 0n]));
  for (const { originRegion, first, next } of deletion.strays) {
    const since = countBetween(first, next);
    regions.set(originRegion, (regions.get(originRegion) ?? 0n) + since);
  }
  return {
    id: deletion.stream?.id ?? 0n,
    name: deletion.stream?.name?.stream ?? '',
    deletion,
    regions: [...regions].sort(([a], [b]) => a.localeCompare(b)),
    events: [...regions.values()].reduce((sum, events) => sum + events, 0n),
  };
}
