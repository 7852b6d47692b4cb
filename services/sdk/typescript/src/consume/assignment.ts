// Tracks a group member's partitions and offsets. It has no clock and does no I/O.
//
// Invariants: no event is delivered after the session has expired, counted from when the last answered heartbeat was
// sent. Only offsets that the application has processed are committed.

import type { ConsumedEvent, Lane } from '../event.js';
import { laneKey, partitionOf, Position } from '../format/position.js';
import type { HeartbeatResponse } from '../gen/meridian/v1/groups_pb.js';

/** One assignment of a partition to this member. A reassignment creates a new object. */
export class Held {
  isRevoked = false;
  /** `keys` also holds back the partitions that can share keys with this one. */
  pause: 'partition' | 'keys' | undefined;
  repeatedBeforeHlc = 0n;
  repeatedRegion = 0;
  /** For each lane, the offset after the last delivered, processed and committed event. */
  readonly lanes = new Map<number, { delivered: bigint; processed: bigint; committed: bigint }>();

  constructor(
    readonly partition: number,
    readonly epoch: bigint,
  ) {}

  lane(key: number, start = 0n) {
    let lane = this.lanes.get(key);
    if (!lane) this.lanes.set(key, (lane = { delivered: start, processed: start, committed: start }));
    return lane;
  }
}

export const holdsOf = (partitions: Iterable<Held>) =>
  [...partitions].map(({ partition, epoch }) => ({ partition, epoch }));

export class Assignment {
  held = new Map<number, Held>();
  streamId = 0n;
  streamPartitions = 0;
  /** The group's filter, or an empty string. */
  filter = '';
  /** An expired member sends it too, and is fenced if another process now has its instance ID. */
  generation = 0n;
  /** Increases with each change. The assignment in a response to an older heartbeat is stale. */
  version = 0;
  /** Send time of the last answered heartbeat, or undefined if the member has to join. */
  renewedAt: number | undefined;
  /** Partitions that are equal modulo this number can share keys. */
  #units = 1;
  /** The end of the events that the application has received, in this and in earlier assignments. */
  #received = new Position(0n);
  /** The highest HLC of the events that the application has received. */
  receivedHlc = 0n;
  /** The group's position, as far as this member knows it. */
  #committed = new Position(0n);

  constructor(
    readonly sessionMs: number,
    private readonly onChange: () => void,
  ) {}

  /** Drops all partitions if the session has expired. */
  checkSession(now: number): void {
    if (this.renewedAt !== undefined && now - this.renewedAt >= this.sessionMs) this.endSession();
  }

  endSession(): void {
    this.renewedAt = undefined;
    this.release([...this.held.values()]);
  }

  owns(held: Held): boolean {
    return this.held.get(held.partition) === held;
  }

  /** Gives up partitions, so that the next heartbeat omits them. */
  release(partitions: Held[]): void {
    for (const held of partitions) if (this.owns(held)) this.held.delete(held.partition);
    this.version++;
    this.onChange();
  }

  onResponse(sent: { at: number; version: number }, response: HeartbeatResponse, now: number): void {
    this.checkSession(now);
    if (sent.version !== this.version) {
      if (this.renewedAt !== undefined) this.renewedAt = sent.at;
      return;
    }
    if (now - sent.at >= this.sessionMs) return;
    [this.renewedAt, this.generation] = [sent.at, response.generation];
    const isSameStream = response.streamId === this.streamId;
    const isRetained = ({ partition, epoch }: Held) =>
      isSameStream && response.partitions.some((row) => row.partition === partition && row.epoch === epoch);
    const lost = [...this.held.values()].filter((held) => !isRetained(held));
    const units = response.assignmentUnits || 1;
    let hasChanged = this.streamPartitions !== response.streamPartitions || this.#units !== units;
    hasChanged ||= this.filter !== response.filter;
    this.filter = response.filter;
    if (lost.length > 0) this.release(lost);
    if (!isSameStream) [this.#received, this.#committed] = [new Position(0n), new Position(0n)];
    [this.streamId, this.streamPartitions, this.#units] = [response.streamId, response.streamPartitions, units];

    const added = new Map<number, Held>();
    for (const row of response.partitions) {
      let held = this.held.get(row.partition);
      // Nothing was read from a partition that is revoked before it is held, so the next heartbeat can omit it.
      if (!held && row.giveUp) continue;
      if (!held) added.set(row.partition, (held = new Held(row.partition, row.epoch)));
      hasChanged ||= held.isRevoked !== row.giveUp;
      [held.isRevoked, held.repeatedBeforeHlc, held.repeatedRegion] = [
        row.giveUp,
        row.repeatedBeforeHlc,
        row.repeatedRegion,
      ];
      this.held.set(row.partition, held);
    }
    if (response.cursor.length > 0 && (added.size > 0 || response.partitions.some(({ giveUp }) => giveUp))) {
      for (const [key, next] of Position.decode(response.cursor).offsets) {
        // A new assignment can start at a lower offset, after a reset.
        if (added.get(partitionOf(key))?.lane(key, next)) this.#committed.offsets.set(key, next);
        else this.#committed.advance(key, next);
      }
    }
    if (hasChanged || added.size > 0) this.release([]);
  }

  /** Records that the application receives an event, and returns whether it may be a redelivery. */
  deliver(held: Held, { lane, offset, hlc }: ConsumedEvent<unknown>): boolean {
    const [key, next] = [laneKey(lane), offset + 1n];
    const wasReceived = offset < this.#received.get(key);
    held.lane(key).delivered = next;
    this.#received.advance(key, next);
    if (hlc > this.receivedHlc) this.receivedHlc = hlc;
    return wasReceived || hlc < held.repeatedBeforeHlc || lane.region === held.repeatedRegion;
  }

  /** Marks a lane as processed up to and including an event, unless this assignment has not delivered that event. */
  markProcessed(held: Held, lane: Lane, offset: bigint): void {
    const [key, next] = [laneKey(lane), offset + 1n];
    const progress = held.lanes.get(key);
    if (lane.streamId !== this.streamId || !progress || next > progress.delivered) return;
    // Only offsets without events, such as transaction markers, can follow the last received event.
    const end = next >= this.#received.get(key) ? progress.delivered : next;
    if (end > progress.processed) progress.processed = end;
  }

  isCommitted(lane: Lane, offset: bigint): boolean {
    return lane.streamId === this.streamId && offset < this.#committed.get(laneKey(lane));
  }

  onCommitted(held: Held, key: number, next: bigint): void {
    held.lane(key).committed = next;
    if (this.owns(held)) this.#committed.advance(key, next);
  }

  /**
   * Returns the partitions of which the application has received an event that is not committed. Every heartbeat lists
   * them, so it does not matter which one releases a partition.
   */
  uncommittedPartitions(): number[] {
    const lanes = [...this.#received.offsets].filter(([key, next]) => next > this.#committed.get(key));
    return [...new Set(lanes.map(([key]) => partitionOf(key)))];
  }

  /** Omits the partitions that are paused or held back. */
  readable(partitions: Held[]): Held[] {
    const unitOf = ({ partition }: Held) => partition % this.#units;
    const heldBack = new Set(partitions.filter(({ pause }) => pause === 'keys').map(unitOf));
    return partitions.filter((held) => !held.pause && !heldBack.has(unitOf(held)));
  }

  /** Returns the position after the delivered events of some partitions. */
  delivered(partitions: Held[]): Position {
    const lanes = partitions.flatMap((held) => [...held.lanes]);
    return new Position(this.streamId, new Map(lanes.map(([key, lane]) => [key, lane.delivered])));
  }

  /** Returns the partitions that have processed but uncommitted events, and the offsets to commit. */
  uncommitted(partitions: Held[]): { due: Held[]; position: Position } {
    const position = new Position(this.streamId);
    const due = partitions.filter((held) => {
      const lanes = [...held.lanes].filter(([, lane]) => lane.processed > lane.committed);
      if (this.owns(held)) for (const [key, lane] of lanes) position.advance(key, lane.processed);
      return lanes.length > 0;
    });
    return { due, position };
  }
}
