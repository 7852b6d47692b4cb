// Tracks a subscription's position, so that it resumes after a pause or an error without missing or repeating
// events.

import type { Lane } from '../../gen/meridian/v1/common_pb';
import type { StoredEvent } from '../../gen/meridian/v1/events_pb';

export class Position {
  #cursor: Uint8Array | undefined;
  /** For each lane, the offset after the last event received since the cursor. */
  #next = new Map<string, bigint>();

  /** The cursor to resume from, or `undefined` before the subscription starts. */
  get cursor(): Uint8Array | undefined {
    return this.#cursor;
  }

  /** Records the initial cursor. Later calls are ignored, because they only echo the requested cursor. */
  begin(cursor: Uint8Array): void {
    this.#cursor ??= cursor;
  }

  /** Records that every event before this cursor has been received. */
  mark(cursor: Uint8Array): void {
    this.#cursor = cursor;
    this.#next.clear();
  }

  /** Returns the events of a lane that have not been received before. */
  dedupe(lane: Lane | undefined, events: readonly StoredEvent[]): readonly StoredEvent[] {
    const last = events.at(-1);
    if (last === undefined) return events;
    const next = this.#advance(lane, last.offset + 1n);
    return (events[0]?.offset ?? 0n) >= next ? events : events.filter(({ offset }) => offset >= next);
  }

  /** Records a gap that ends at `next`, and returns whether it is new. */
  acceptGap(lane: Lane | undefined, next: bigint): boolean {
    return this.#advance(lane, next) < next;
  }

  /** Advances a lane's offset and returns the previous one. */
  #advance(lane: Lane | undefined, next: bigint): bigint {
    const { region = 0, incarnation = 0 } = lane?.origin ?? {};
    const key = `${region}.${incarnation}/${lane?.partition ?? 0}`;
    const before = this.#next.get(key) ?? 0n;
    if (next > before) this.#next.set(key, next);
    return before;
  }
}
