// Reports the outcome of each published event, including failures that the application does not await.

import { type Logger, messageOf, PublishError } from '../errors.js';
import { type EventRecord, type Lane, laneOf, sizeOf } from '../event.js';
import type { Position } from '../gen/meridian/v1/common_pb.js';
import { deadlineError } from '../net/deadline.js';
import { Timer } from '../time.js';

/** Bytes charged against the memory limit for each event, in addition to its size. */
const EVENT_OVERHEAD_BYTES = 128;
/** Time that a deleted stream has to be recreated, and that a deposed leader has to stop rejecting valid sequences. */
export const GRACE_PERIOD_MS = 5000;

export const costOf = (record: EventRecord) => sizeOf(record) + EVENT_OVERHEAD_BYTES;

/** The position of a stored event. */
export interface Ack {
  readonly lane: Lane;
  readonly offset: bigint;
  /** The time of storage, as in {@link ConsumedEvent.hlc}. */
  readonly hlc: bigint;
  /** The regions that are known to have the event on disk. */
  readonly regions: readonly string[];
  /** The number of required regions that did not confirm the event in time. Replication to them continues. */
  readonly missingRegions: number;
  /**
   * Set for an event with an idempotency key. It is true if the event was already stored, possibly by an attempt of this
   * publisher whose response was lost. The position is then that of the first event.
   */
  readonly duplicate?: boolean;
}

/** @internal */
export function ackOf({ lane, offset, hlc, regions, missingRegions }: Position): Ack {
  return { lane: laneOf(lane), offset, hlc, regions, missingRegions };
}

const eventCount = (count: number) => (count === 1 ? '1 event' : `${count} events`);

/** Counts the failed events whose error the application has not seen. */
export class FailureLog {
  #first: PublishError | undefined;
  #unseen = new Set<Delivery>();
  #count = 0;
  #isScheduled = false;

  constructor(
    private readonly stream: string,
    private readonly logger: Logger,
  ) {}

  add(delivery: Delivery): void {
    this.#unseen.add(delivery);
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    // An event that fails inside `publish` is awaited only afterwards.
    setImmediate(() => this.#collect());
  }

  remove(delivery: Delivery): void {
    this.#unseen.delete(delivery);
  }

  /** Throws the first unseen failure since the last call. */
  throwIfAny(): void {
    this.#collect();
    const [first, count] = [this.#first, this.#count];
    [this.#first, this.#count] = [undefined, 0];
    if (!first) return;
    const error = new PublishError(first, first.mayBeStored);
    error.message = `${eventCount(count)} of stream ${this.stream} failed; the first error is: ${first.message}`;
    throw error;
  }

  #collect(): void {
    const [first] = this.#unseen;
    const count = this.#unseen.size;
    [this.#unseen, this.#isScheduled] = [new Set(), false];
    if (!first) return;
    this.#first ??= first.error;
    this.#count += count;
    this.logger.warn(
      `${eventCount(count)} of stream ${this.stream} failed without being awaited: ${messageOf(first.error)}`,
    );
  }
}

/** Counts the pending events among those that were published between two calls of `flush`. */
export interface Cohort {
  pending: number;
}

/**
 * The pending outcome of one event. It creates a native promise only when it is awaited, so a failure that nobody
 * awaits goes to the failure log instead of ending the process with an unhandled rejection.
 */
export class Delivery implements Promise<Ack> {
  error: PublishError | undefined;
  /** The acknowledgement of the batch's first event, and this event's index in the batch. */
  #first: Ack | undefined;
  #index = 0;
  #cohort: Cohort | undefined;
  #timeout: Timer | undefined;
  #promise: Promise<Ack> | undefined;
  #settle: ((outcome: Ack | Promise<Ack>) => void) | undefined;

  constructor(
    private readonly failures: FailureLog,
    /** The partition that the application chose, if any. */
    readonly partition: number | undefined,
  ) {}

  get [Symbol.toStringTag](): string {
    return 'Delivery';
  }

  /** Notes that the event is queued. After the timeout, the promise rejects, but the event stays queued. */
  onQueued(cohort: Cohort, timeoutMs: number): void {
    this.#cohort = cohort;
    cohort.pending++;
    if (timeoutMs === Infinity) return;
    this.#timeout = new Timer(timeoutMs, () => this.#fail(new PublishError(deadlineError('publish', timeoutMs), true)));
  }

  resolve(first: Ack, index: number): void {
    this.#onDequeued();
    if (this.error) return;
    this.#first = first;
    this.#index = index;
    this.#notify();
  }

  reject(error: PublishError): void {
    this.#onDequeued();
    if (!this.error) this.#fail(error);
  }

  #onDequeued(): void {
    if (this.#cohort) this.#cohort.pending--;
    this.#timeout?.stop();
  }

  #fail(error: PublishError): void {
    this.error = error;
    if (!this.#promise) this.failures.add(this);
    this.#notify();
  }

  then<A = Ack, B = never>(
    onAck?: ((ack: Ack) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    if (!this.#promise) {
      this.#promise = new Promise((resolve) => (this.#settle = resolve));
      if (this.error) this.failures.remove(this);
      this.#notify();
    }
    return this.#promise.then(onAck, onError);
  }

  catch<B = never>(onError?: ((error: unknown) => B | PromiseLike<B>) | null): Promise<Ack | B> {
    return this.then(undefined, onError);
  }

  finally(onSettled?: (() => void) | null): Promise<Ack> {
    return this.then().finally(onSettled);
  }

  #notify(): void {
    if (!this.#settle) return;
    if (this.error) this.#settle(Promise.reject(this.error));
    if (!this.#first) return;
    this.#settle({ ...this.#first, offset: this.#first.offset + BigInt(this.#index) });
  }
}
