// Holds a publisher's events that have idempotency keys, and all events that were submitted after them. It does no I/O.
//
// Invariants: at most one PublishOnce call is in flight, and it has the first events of the queue. An event leaves the
// queue with its outcome or, if it has no idempotency key, once all earlier events have theirs.

import { asRetryable, excludesRegion, MeridianError, PublishError } from '../errors.js';
import type { EventRecord } from '../event.js';
import { type Ack, costOf, type Delivery, GRACE_PERIOD_MS } from './delivery.js';

const MAX_CALL_EVENTS = 10_000;
const MAX_CALL_BYTES = 1 << 20;
/** Bytes counted for each header, which keeps a call below the node's limit of 100,000 headers. */
const HEADER_OVERHEAD_BYTES = 16;
/** Final errors that concern only their own event. Any other final error also fails the later events. */
const EVENT_FAULTS = ['INVALID_ARGUMENT', 'BAD_BATCH', 'EVENT_TOO_LARGE', 'NO_SUCH_PARTITION'];
/** Errors of a node that are not retryable in general, and that leave it open whether it stored the event. */
const NODE_FAULTS = ['INTERNAL', 'DAMAGED'];

export interface QueuedEvent {
  readonly record: EventRecord;
  readonly delivery: Delivery;
  readonly idempotencyKey: string | undefined;
  /** Number of attempts that may have stored the event. */
  tries: number;
}

export type Outcome = Ack | MeridianError;

const copyOf = (data: Uint8Array | null) => data && Buffer.from(data);

function leavesDoubt(error: MeridianError): boolean {
  return !excludesRegion(error) && (error.retryable || [...NODE_FAULTS, 'FOREIGN', 'CLOSED'].includes(error.reason));
}

/** Returns the index of the event that made the node reject a whole batch, or NaN. */
const invalidIndexOf = (outcome: Outcome | undefined) =>
  outcome instanceof MeridianError && !outcome.retryable ? Number(outcome.details.event_index) : NaN;

export class IdempotentQueue {
  bytes = 0;
  #events: QueuedEvent[] = [];
  /** A node reports one invalid event per batch. Smaller calls limit how often the other events are resent. */
  #maxCallEvents = MAX_CALL_EVENTS;
  /** Time of the first in a run of STREAM_NOT_FOUND errors. */
  #missingSince: number | undefined;

  get length(): number {
    return this.#events.length;
  }

  /** Queues a copy of an event. */
  add({ key, value, headers, timestamp }: EventRecord, delivery: Delivery, idempotencyKey: string | undefined): void {
    const record: EventRecord = {
      key: copyOf(key),
      value: copyOf(value),
      headers: headers.map(([name, data]) => [name, copyOf(data)]),
      timestamp,
    };
    this.#events.push({ record, delivery, idempotencyKey, tries: 0 });
    this.bytes += costOf(record);
  }

  /** Returns the events of the next call, which then count as possibly stored. */
  startCall(): QueuedEvent[] {
    const call: QueuedEvent[] = [];
    let bytes = 0;
    for (const event of this.#events) {
      bytes += costOf(event.record) + (event.idempotencyKey?.length ?? 0);
      bytes += event.record.headers.length * HEADER_OVERHEAD_BYTES;
      const isFull = call.length >= this.#maxCallEvents || (call.length > 0 && bytes > MAX_CALL_BYTES);
      if (isFull || event.idempotencyKey === undefined) break;
      event.tries++;
      call.push(event);
    }
    return call;
  }

  /**
   * Applies one outcome to each event of the call. It returns the error that holds up the remaining events, if there is
   * one. That error is retryable if the call should be repeated.
   */
  endCall(outcomes: Outcome[], now: number): MeridianError | undefined {
    const kept: QueuedEvent[] = [];
    let obstacle: MeridianError | undefined;
    let hasInvalidEvent = false;
    for (const [index, outcome] of outcomes.entries()) {
      const event = this.#events[index];
      if (!event) break;
      if (!(outcome instanceof MeridianError)) {
        this.bytes -= costOf(event.record);
        event.delivery.resolve(outcome, 0);
        continue;
      }
      if (!leavesDoubt(outcome)) event.tries--;
      const invalid = invalidIndexOf(outcome);
      if (invalid !== index && invalidIndexOf(outcomes[invalid]) === invalid) {
        hasInvalidEvent = true;
        kept.push(event);
      } else if (invalid === index || EVENT_FAULTS.includes(outcome.reason)) {
        this.#fail(event, outcome);
      } else {
        obstacle ??= outcome;
        kept.push(event);
      }
    }
    this.#events = kept.concat(this.#events.slice(outcomes.length));
    const limit = hasInvalidEvent ? Math.ceil(outcomes.length / 2) : 2 * this.#maxCallEvents;
    this.#maxCallEvents = Math.min(limit, MAX_CALL_EVENTS);
    this.#missingSince = obstacle?.reason === 'STREAM_NOT_FOUND' ? (this.#missingSince ?? now) : undefined;
    if (!obstacle) return undefined;
    const mayReappear = now - (this.#missingSince ?? -Infinity) < GRACE_PERIOD_MS;
    const isTemporary = mayReappear || [...NODE_FAULTS, 'STREAM_RECREATED'].includes(obstacle.reason);
    return isTemporary ? asRetryable(obstacle) : obstacle;
  }

  /** Removes and returns the events without idempotency keys that no longer have to wait. */
  takeUnblocked(): QueuedEvent[] {
    const blocked = this.#events.findIndex(({ idempotencyKey }) => idempotencyKey !== undefined);
    const events = this.#events.splice(0, blocked < 0 ? this.length : blocked);
    for (const { record } of events) this.bytes -= costOf(record);
    return events;
  }

  /** Fails the events that may be stored. No call may be in flight. */
  failInDoubt(cause: MeridianError): void {
    for (const event of this.#events) if (event.tries > 0) this.#fail(event, cause);
    this.#events = this.#events.filter(({ tries }) => tries === 0);
  }

  /** Fails all events. The caller must discard the response to a call in flight. */
  failAll(cause: MeridianError): void {
    for (const event of this.#events.splice(0)) this.#fail(event, cause);
    this.#missingSince = undefined;
  }

  #fail({ record, delivery, tries }: QueuedEvent, cause: MeridianError): void {
    this.bytes -= costOf(record);
    delivery.reject(new PublishError(cause, tries > 0));
  }
}
