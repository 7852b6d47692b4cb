// Implements the publisher's API: validation, back-pressure, flushing and the lifetime of the process.

import { writeSync } from 'node:fs';
import {
  asMeridianError,
  closedError,
  inRange,
  MeridianError,
  messageOf,
  PublishError,
  unreachable,
} from '../errors.js';
import { type Bytes, idempotencyKeyOf, type NewEvent, sizeOf, toRecord } from '../event.js';
import { codecOf, type Compression } from '../format/batch.js';
import { Durability_Level as Level } from '../gen/meridian/v1/common_pb.js';
import type { Stream } from '../gen/meridian/v1/streams_pb.js';
import { type Cluster, outageTimeout } from '../net/cluster.js';
import { type CallOptions, checkTimeout, type TimeoutOptions, withDeadline } from '../net/deadline.js';
import { CLOSE_TIMEOUT_MS, type CloseOptions } from '../tasks.js';
import { DAY_MS, holdProcess, Notifier, onAbort, Timer, yieldIfBusy } from '../time.js';
import { injectTrace } from '../tracing.js';
import type { SerializerOptions } from '../typed/registry.js';
import { type Ack, type Cohort, Delivery, FailureLog } from './delivery.js';
import { MAX_PARTITIONS, Outbox } from './outbox.js';
import { hasTenantHome, Sender } from './sender.js';

const MIB = 1 << 20;
const MAX_EVENT_BYTES = 8 * MIB - (16 << 10);
/** Multiple of `memoryBytes` at which events fail, in an application that does not wait for `ready`. */
const HARD_LIMIT_FACTOR = 8;

/** Options of {@link Client.publisher}. */
export interface PublisherOptions<V = Bytes> extends SerializerOptions<V>, CallOptions {
  /** The default is `lz4`. */
  compression?: Compression | undefined;
  /** Maximum batch size before compression. A larger event gets its own batch. The default is 1 MiB. */
  batchBytes?: number | undefined;
  /** Size of the unacknowledged events at which {@link Publisher.ready} waits. The default is 32 MiB. */
  memoryBytes?: number | undefined;
  /** Time without an acknowledgement after which all pending events fail. The default is 2 minutes. */
  progressTimeoutMs?: number | undefined;
  /** Number of regions, including the origin, that must have an event on disk before it is acknowledged. */
  regions?: number | undefined;
  /** Time to wait for those regions, after which {@link Ack.missingRegions} is set. The default and maximum is 30 s. */
  regionsWithinMs?: number | undefined;
  /**
   * Time without a response from the region after which the publisher fails over. The default is 10 s, or 2 s for a
   * home stream whose tenant survives the loss of a region.
   */
  failoverAfterMs?: number | undefined;
  /** After a region failover, publishes unacknowledged events again instead of failing them. Can create duplicates. */
  repeatElsewhere?: boolean | undefined;
}

/** Options of {@link Publisher.publish}. */
export interface PublishOptions {
  /** Time after which the promise rejects with `DEADLINE_EXCEEDED` and `mayBeStored`. The event is still sent. */
  timeoutMs?: number | undefined;
}

/** The publishers that have unacknowledged events. */
const busy = new Set<{ stream: string; pending: number }>();

function reportAtExit(): void {
  for (const { stream, pending } of busy) {
    // Loggers may write asynchronously, which is too late here.
    writeSync(2, `meridian: exiting with ${pending} unacknowledged events of stream ${stream}; await close() first\n`);
  }
}

/**
 * Publishes to one stream. Each event is stored once despite retries, and the events of a key keep their order.
 * Unacknowledged events keep the process alive. An idle publisher does not.
 */
export class Publisher<V = Bytes> implements AsyncDisposable {
  readonly #outbox: Outbox;
  readonly #sender: Sender;
  readonly #failures: FailureLog;
  readonly #settled = new Notifier();
  readonly #eventLimit: number;
  readonly #memoryBytes: number;
  readonly #progressTimeoutMs: number;
  /** The cohort of new events, and the earlier ones that had pending events at the last `flush`. */
  #cohort: Cohort = { pending: 0 };
  #flushing: Cohort[] = [];
  /** Set while events are pending. */
  #activity: { timeout: Timer; release: () => void } | undefined;
  #closing: Promise<void> | undefined;

  /** @internal */
  constructor(
    cluster: Cluster,
    readonly stream: string,
    row: Stream,
    options: PublisherOptions<V>,
    private readonly serialize: ((value: V) => Uint8Array) | undefined,
    private readonly onClosed: () => void,
  ) {
    const { regions = 0, repeatElsewhere = false } = options;
    const codec = codecOf(options.compression ?? 'lz4');
    const batchBytes = inRange('batchBytes', options.batchBytes ?? MIB, 1, 6 * MIB);
    const withinMs = inRange('regionsWithinMs', options.regionsWithinMs ?? 30_000, 1, 30_000);
    this.#memoryBytes = inRange('memoryBytes', options.memoryBytes ?? 32 * MIB, 1, 2 ** 40);
    this.#progressTimeoutMs = outageTimeout('progressTimeoutMs', options.progressTimeoutMs);
    this.#eventLimit = Math.min(
      Math.max(Number(row.settings?.labels['kafka.max.message.bytes']) || 0, MIB),
      MAX_EVENT_BYTES,
    );
    this.#failures = new FailureLog(stream, cluster.logger);
    const partitions = row.settings?.partitions ?? 1;
    const used = cluster.transport.isRemote ? codec : codecOf('none');
    this.#outbox = new Outbox(row.id, partitions, used, batchBytes, (isProgress) => this.#onSettled(isProgress));
    const durability = { level: Level.REGIONS, regions: inRange('regions', regions, 0, 2 ** 16) };
    this.#sender = new Sender(cluster, this.#outbox, {
      request: { stream: cluster.ref(stream), ...(regions > 0 && { durability, deadlineMs: BigInt(withinMs) }) },
      mayBeRestricted: row.shards !== undefined || row.regions.length > 0,
      mayHaveHome: () => row.home !== undefined || row.id !== this.#outbox.streamId,
      failoverAfterMs: inRange('failoverAfterMs', options.failoverAfterMs ?? 10_000, 1, DAY_MS),
      failsOverEarly: options.failoverAfterMs === undefined && hasTenantHome(row),
      repeatElsewhere,
    });
  }

  /** The number of events that are neither acknowledged nor failed. */
  get pending(): number {
    return this.#outbox.pendingEvents;
  }

  /**
   * Copies an event into the buffer, and returns a promise for its acknowledgement, which can reject with a
   * {@link PublishError}. You need not await the promise: the failure is then logged, and `flush` or `close` throws it.
   */
  // eslint-disable-next-line @typescript-eslint/unified-signatures -- The second one can be passed to `Array.map`.
  publish(event: NewEvent<V>, options: PublishOptions | undefined): Promise<Ack>;
  /** Publishes without a time limit for this event. `progressTimeoutMs` still applies. */
  publish(event: NewEvent<V>): Promise<Ack>;
  publish(event: NewEvent<V>, options?: PublishOptions): Promise<Ack> {
    // JavaScript callers can omit the event, or pass a null partition.
    const partition = (event as { partition?: number | null } | undefined)?.partition ?? undefined;
    const delivery = new Delivery(this.#failures, partition);
    try {
      this.#enqueue(event, delivery, options?.timeoutMs ?? Infinity);
    } catch (error) {
      delivery.reject(new PublishError(asMeridianError(error, 'INVALID_ARGUMENT'), false));
    }
    return delivery;
  }

  /** Waits until the unacknowledged events use less than `memoryBytes`. Await it before each event of a large load. */
  ready(options?: CallOptions): Promise<void> {
    const hasSpace = () => this.#outbox.pendingBytes < this.#memoryBytes;
    return (hasSpace() ? yieldIfBusy() : this.#until(hasSpace, options?.signal)) ?? Promise.resolve();
  }

  /**
   * Waits for the events that were published before this call, and not for later ones. It rejects if events have failed
   * whose promises were not awaited.
   */
  async flush(options?: TimeoutOptions): Promise<void> {
    const earlier = [...this.#flushing, this.#cohort].filter(({ pending }) => pending > 0);
    [this.#flushing, this.#cohort] = [earlier, { pending: 0 }];
    const isFlushed = () => earlier.findLast(({ pending }) => pending > 0) === undefined;
    await withDeadline('flush', options, ({ signal }) => this.#until(isFlushed, signal));
    this.#failures.throwIfAny();
  }

  /** Stops accepting events, and flushes. Events that are still pending after the timeout fail with `CLOSED`. */
  close({ timeoutMs = CLOSE_TIMEOUT_MS }: CloseOptions = {}): Promise<void> {
    if (this.#closing) return this.#closing.catch(() => undefined);
    const giveUp = () =>
      this.#sender.failAll(new MeridianError('CLOSED', this.#describeStall('the publisher was closed')));
    const timer = new Timer(timeoutMs, giveUp);
    return (this.#closing = this.flush().finally(() => {
      timer.stop();
      giveUp();
      this.onClosed();
    }));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #enqueue(event: NewEvent<V>, delivery: Delivery, timeoutMs: number): void {
    if (this.#closing) throw closedError('publisher');
    if (timeoutMs !== Infinity) checkTimeout(timeoutMs);
    const record = toRecord(event, this.serialize);
    const idempotencyKey = idempotencyKeyOf(event);
    injectTrace(record);
    const size = sizeOf(record);
    if (size > this.#eventLimit) {
      throw new MeridianError('EVENT_TOO_LARGE', `the event has ${size} bytes; the limit is ${this.#eventLimit}`);
    }
    if (this.#outbox.pendingBytes >= HARD_LIMIT_FACTOR * this.#memoryBytes) {
      throw new MeridianError('BUFFER_FULL', `${this.pending} events are pending; await ready() before publish()`);
    }
    if (delivery.partition !== undefined) {
      // PublishOnce does not report added partitions, so only the node can check the partition of such an event.
      const count = idempotencyKey === undefined ? this.#outbox.partitionCount : MAX_PARTITIONS;
      inRange('partition', delivery.partition, 0, count - 1, 'NO_SUCH_PARTITION');
    }
    this.#outbox.add(record, delivery, idempotencyKey);
    delivery.onQueued(this.#cohort, timeoutMs);
    this.#sender.wake();
    if (this.#activity) return;
    this.#activity = { timeout: this.#progressTimer(), release: holdProcess() };
    if (busy.size === 0) process.on('exit', reportAtExit);
    busy.add(this);
  }

  #progressTimer(): Timer {
    const cause = `no acknowledgement arrived for ${this.#progressTimeoutMs / 1000} s`;
    return new Timer(this.#progressTimeoutMs, () => this.#sender.failAll(unreachable(this.#describeStall(cause))));
  }

  #describeStall(cause: string): string {
    const last = this.#outbox.lastError ? ` (last error: ${messageOf(this.#outbox.lastError)})` : '';
    return `${cause} with ${this.pending} events pending${last}`;
  }

  #onSettled(isProgress: boolean): void {
    this.#settled.notify();
    if (!this.#activity || (this.pending > 0 && !isProgress)) return;
    this.#activity.timeout.stop();
    if (this.pending > 0) {
      this.#activity.timeout = this.#progressTimer();
      return;
    }
    this.#activity.release();
    this.#activity = undefined;
    busy.delete(this);
    if (busy.size === 0) process.off('exit', reportAtExit);
  }

  async #until(condition: () => boolean, signal: AbortSignal | undefined): Promise<void> {
    const unsubscribe = onAbort(signal, () => this.#settled.notify());
    while (!condition() && !signal?.aborted) await this.#settled.wait();
    unsubscribe();
    if (!condition()) signal?.throwIfAborted();
  }
}
