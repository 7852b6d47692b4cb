// Holds a publisher's unacknowledged events, and decides what to send and what each response means. It does no I/O.
//
// Invariants: each partition has at most one batch in flight. A batch that may be stored is only ever resent unchanged,
// or fails with `mayBeStored`. Events change partition only while nothing is in flight, so each key keeps its order.
// Events with idempotency keys are sent only while there are no batches, and later events wait for them.

import { errorOfMessage, excludesRegion, MeridianError, protocolError, PublishError } from '../errors.js';
import { type EventRecord, isDeliveryTime } from '../event.js';
import { BatchBuilder, type Codec } from '../format/batch.js';
import { partitionForKey } from '../format/hash.js';
import type { PublishBatchesResponse } from '../gen/meridian/v1/events_pb.js';
import { backoff } from '../time.js';
import { ackOf, costOf, type Delivery, GRACE_PERIOD_MS } from './delivery.js';
import { IdempotentQueue, type Outcome, type QueuedEvent } from './idempotent-queue.js';

export const MAX_PARTITIONS = 1024;
/** A partition that was idle for this long starts a new session, well before the node expires the old one. */
const SESSION_IDLE_MS = 30 * 60_000;
const MIN_GRACE_REJECTIONS = 4;
/** A node reports one contract violation per request. After this many in a row, the remaining events fail together. */
const MAX_VIOLATIONS = 100;

/** The ID of an idempotent producer. A partition never returns to a session that it has ended. */
export interface Session {
  id: bigint;
  epoch: number;
}

class Batch extends BatchBuilder {
  readonly deliveries: Delivery[] = [];
  cost = 0;
  hasKeys = false;
  hasDeliveryTimes = false;
  isClosed = false;
  encoded: Buffer | undefined;
  /** Number of attempts that may have stored the batch. */
  tries = 0;
  sends = 0;
  /** If not 0, every further attempt asks the node to abandon the batch. */
  abandonTerm = 0;
}

class Partition {
  queue: Batch[] = [];
  session: Session | undefined;
  sequence = 0;
  isInFlight = false;
  lastSentAt = 0;
  resumeAt = 0;
  rejections = 0;
  violations = 0;
  /** The current run of rejections that are final only if they persist. */
  suspect: { since: number; count: number } | undefined;

  get isInDoubt(): boolean {
    return (this.queue[0]?.tries ?? 0) > 0;
  }
}

/** An old node does not know the field for a batch with delivery times, and so finds the request's batch malformed. */
function explainRejection(error: MeridianError, { hasDeliveryTimes }: Batch): MeridianError {
  if (!hasDeliveryTimes || error.reason !== 'BAD_BATCH' || error.details.event_index) return error;
  const message = `${error.message}; the node may be too old for delivery times, which need release 0.4.0`;
  return new MeridianError(error.reason, message, error);
}

export class Outbox {
  /** The session that partitions start next. The sender fetches one when `needsSession` is true. */
  freshSession: Session | undefined;
  /** The last rejection since an acknowledgement, and the number of such rejections. */
  lastError: MeridianError | undefined;
  rejections = 0;
  #partitions: Partition[] = [];
  #batchedEvents = 0;
  #batchedBytes = 0;
  readonly #idempotent = new IdempotentQueue();
  /** The buffers of acknowledged batches. The garbage collector would free them late, so new batches reuse them. */
  #spare: Buffer[] = [];
  /** The partition for events without a key, until its batch closes. */
  #sticky = 0;
  /** A pending move of all events: to more partitions or, with a cause, to another stream or region. */
  #move: { count: number; cause?: MeridianError; repeat?: boolean } | undefined;

  constructor(
    public streamId: bigint,
    partitions: number,
    private readonly codec: Codec,
    private readonly batchBytes: number,
    /** Called after events may have been settled, with whether any were acknowledged. */
    private readonly onSettled: (isProgress: boolean) => void,
  ) {
    this.#resize(partitions);
  }

  get pendingEvents(): number {
    return this.#batchedEvents + this.#idempotent.length;
  }

  get pendingBytes(): number {
    return this.#batchedBytes + this.#idempotent.bytes;
  }

  get isPublishOnceDue(): boolean {
    return this.#batchedEvents === 0 && this.#idempotent.length > 0;
  }

  get partitionCount(): number {
    return this.#partitions.length;
  }

  get isInFlight(): boolean {
    return this.#partitions.some((partition) => partition.isInFlight);
  }

  get isInDoubt(): boolean {
    return this.#partitions.some((partition) => partition.isInDoubt);
  }

  get needsSession(): boolean {
    return !this.freshSession && this.#partitions.some(({ session, queue }) => !session && queue.length > 0);
  }

  /** Returns the earliest time after `now` at which a rejected batch is due. */
  nextRetryAt(now: number): number {
    return Math.min(...this.#partitions.map(({ resumeAt }) => (resumeAt > now ? resumeAt : Infinity)));
  }

  add(record: EventRecord, delivery: Delivery, idempotencyKey: string | undefined): void {
    if (idempotencyKey === undefined && this.#idempotent.length === 0) this.#addToBatch(record, delivery);
    else this.#idempotent.add(record, delivery, idempotencyKey);
  }

  /** Returns the events of the PublishOnce call that is due. */
  startPublishOnce(): QueuedEvent[] {
    return this.#idempotent.startCall();
  }

  /** Applies the outcomes of that call, and returns the error that holds up its remaining events, if there is one. */
  endPublishOnce(outcomes: Outcome[], now: number): MeridianError | undefined {
    const isProgress = outcomes.some((outcome) => !(outcome instanceof MeridianError));
    const error = this.#idempotent.endCall(outcomes, now);
    if (isProgress) this.lastError = undefined;
    if (error?.reason === 'STREAM_RECREATED') this.#onRecreated(error);
    this.#applyMove();
    this.#batchUnblocked();
    this.onSettled(isProgress);
    return error;
  }

  #batchUnblocked(): void {
    for (const { record, delivery } of this.#idempotent.takeUnblocked()) {
      if (this.#addToBatch(record, delivery)) continue;
      const message = `the stream was recreated with ${this.partitionCount} partitions, and lacks that of the event`;
      delivery.reject(new PublishError(new MeridianError('STREAM_RECREATED', message), false));
    }
  }

  /** Returns false if the event's explicit partition does not exist. */
  #addToBatch(record: EventRecord, delivery: Delivery): boolean {
    const keyed = record.key && delivery.partition === undefined && partitionForKey(record.key, this.partitionCount);
    const index = typeof keyed === 'number' ? keyed : (delivery.partition ?? this.#sticky);
    const queue = this.#partitions[index]?.queue;
    if (!queue) return false;
    const cost = costOf(record);
    let batch = queue.at(-1);
    if (!batch || batch.isClosed || batch.size + cost > this.batchBytes) {
      const isFull = batch?.isClosed === false;
      if (isFull) this.#rotateSticky(index);
      // After a full batch, the next one is likely to fill up too.
      queue.push((batch = new Batch(this.#spare.pop() ?? (isFull ? Buffer.allocUnsafe(this.batchBytes) : undefined))));
    }
    this.#append(batch, record, delivery, typeof keyed === 'number');
    this.#batchedEvents++;
    this.#batchedBytes += cost;
    return true;
  }

  /** Returns the batches to send now, and marks them as in flight. */
  *takeReady(now: number) {
    for (const [index, partition] of this.#partitions.entries()) {
      const batch = partition.queue[0];
      if (!batch || partition.isInFlight || partition.resumeAt > now) continue;
      // Before partitions are added, batches in doubt are resent to learn their outcome. All others wait.
      if (this.#move && (this.#move.cause || batch.tries === 0)) continue;
      if (!batch.encoded && partition.session && now - partition.lastSentAt > SESSION_IDLE_MS)
        this.#endSession(partition);
      partition.session ??= this.freshSession;
      if (!partition.session) continue;
      batch.encoded ??= batch.build(this.codec, { ...partition.session, sequence: partition.sequence });
      [batch.isClosed, partition.isInFlight, partition.lastSentAt] = [true, true, now];
      batch.tries++;
      batch.sends++;
      this.#rotateSticky(index);
      const partitions = batch.hasKeys ? this.partitionCount : 0;
      const { encoded, abandonTerm, hasDeliveryTimes } = batch;
      yield { partition: index, partitions, batch: encoded, abandonTerm, hasDeliveryTimes };
    }
  }

  /** Applies a response, whose request ID is the partition. It returns the error if the batch was rejected. */
  onResponse({ requestId, result, partitions }: PublishBatchesResponse, now: number): MeridianError | undefined {
    const partition = this.#partitions[Number(requestId)];
    const batch = partition?.queue[0];
    if (!partition?.isInFlight || !batch) throw protocolError(`received a response to unknown request ${requestId}`);
    partition.isInFlight = false;
    const error = result.case === 'error' ? explainRejection(errorOfMessage(result.value), batch) : undefined;
    // The partition's leader may know a higher count than the responding node. A lower count is outdated.
    const count = Math.max(
      partitions,
      error?.reason === 'PARTITIONS_CHANGED' ? Number(error.details.partitions ?? 0) : 0,
    );
    if (count > (this.#move?.count ?? this.partitionCount) && count <= MAX_PARTITIONS && !this.#move?.cause) {
      this.#move = { count };
    }
    if (error) {
      this.lastError = error;
      this.#onRejected(partition, batch, error, now);
    } else if (result.case === 'published' && result.value.first && result.value.events === batch.count) {
      const first = ackOf(result.value.first);
      batch.deliveries.forEach((delivery, index) => delivery.resolve(first, index));
      // Kafka's sequence numbers wrap around to 0.
      partition.sequence = (partition.sequence + batch.count) % 2 ** 31;
      [partition.rejections, partition.violations, partition.suspect] = [0, 0, undefined];
      [this.lastError, this.rejections] = [undefined, 0];
      // After a retry, the socket of an earlier attempt may still be reading the buffer.
      if (batch.sends === 1 && batch.data.length >= this.batchBytes) this.#spare.push(batch.data);
      this.#removeHead(partition);
    } else {
      throw protocolError(`the response does not acknowledge the ${batch.count} events of the batch`);
    }
    this.#applyMove();
    this.onSettled(!error);
    return error;
  }

  /** Notes that no response to the batches in flight will arrive. */
  onDisconnected(): void {
    for (const partition of this.#partitions) partition.isInFlight = false;
    this.rejections = 0;
    this.#applyMove();
    this.onSettled(false);
  }

  /** Moves to another region. Events in doubt fail, unless `repeat` is set. Nothing may be in flight. */
  switchRegion(cause: MeridianError, repeat: boolean): void {
    this.#move = { count: this.#move?.count ?? this.partitionCount, cause, repeat };
    if (!repeat) this.#idempotent.failInDoubt(cause);
    this.#batchUnblocked();
    this.onDisconnected();
  }

  /** Fails all events. The caller must end the call that has batches in flight. */
  failAll(error: MeridianError): void {
    for (const partition of this.#partitions) this.#failPartition(partition, error);
    this.#idempotent.failAll(error);
    this.onDisconnected();
  }

  #onRejected(partition: Partition, batch: Batch, error: MeridianError, now: number): void {
    const { reason, details } = error;
    if (reason === 'PARTITIONS_CHANGED' && details.abandon_term && this.#move) {
      // A replaced home may have stored the batch, so it stays in doubt and is resent.
      batch.abandonTerm = Math.max(batch.abandonTerm, Number(details.abandon_term));
      return;
    }
    const isSequenceError = reason === 'OUT_OF_SEQUENCE' || reason === 'PRODUCER_EXPIRED';
    const isExcluded = excludesRegion(error);
    // These errors leave it open whether this attempt stored the batch. All others say that it did not.
    if (isExcluded || !(error.retryable || reason === 'INTERNAL' || reason === 'DAMAGED')) batch.tries--;
    // With these, the partition's leader confirms that no attempt stored it.
    if (details.closed || reason === 'PARTITIONS_CHANGED') batch.tries = 0;

    if (reason === 'PARTITIONS_CHANGED' && this.#move) return;
    if (reason === 'STREAM_RECREATED') {
      this.#onRecreated(error);
    } else if (isSequenceError || reason === 'STREAM_NOT_FOUND') {
      const suspect = (partition.suspect ??= { since: now, count: 0 });
      if (++suspect.count >= MIN_GRACE_REJECTIONS && now - suspect.since >= GRACE_PERIOD_MS) {
        if (!isSequenceError) return this.#failPartition(partition, error);
        if (batch.tries > 0) this.#failHead(partition, error);
        return this.#endSession(partition);
      }
    } else if (error.retryable || isExcluded) {
      partition.suspect = undefined;
    } else {
      if (!this.#removeViolation(partition, batch, error)) this.#failPartition(partition, error);
      return;
    }
    partition.resumeAt = now + Math.max(backoff(partition.rejections++), error.retryAfterMs);
    this.rejections++;
  }

  #onRecreated(error: MeridianError): void {
    const [id, count] = [BigInt(error.details.stream_id ?? 0), Number(error.details.partitions)];
    if (id === 0n || !(count >= 1 && count <= MAX_PARTITIONS)) throw protocolError(error.message);
    // Otherwise the node is lagging, or the move has already started.
    if (id > this.streamId) [this.streamId, this.#move] = [id, { count, cause: error }];
  }

  /** Fails the one event that violates the contract or has an invalid delivery time, and requeues the rest of its batch. */
  #removeViolation(partition: Partition, batch: Batch, error: MeridianError): boolean {
    const invalid = error.reason === 'BAD_BATCH' ? Number(error.details.event_index) : NaN;
    if (!batch.deliveries[invalid] || batch.tries > 0 || ++partition.violations > MAX_VIOLATIONS) return false;
    // The valid events before it get their own batch, whose acknowledgement resets the count of violations. Halving
    // the rest limits how often an event is copied.
    const parts = [new Batch(), new Batch(), new Batch(), new Batch()] as const;
    for (const [index, record, delivery] of entriesOf(batch)) {
      const part = index === invalid ? 0 : index < invalid ? 1 : index < (invalid + batch.count) / 2 ? 2 : 3;
      this.#append(parts[part], record, delivery, batch.hasKeys);
    }
    partition.queue.splice(0, 1, ...parts.filter((part) => part.count > 0));
    this.#failHead(partition, error);
    this.#endSession(partition);
    return true;
  }

  #applyMove(): void {
    const move = this.#move;
    if (!move || this.isInFlight || (!move.cause && this.isInDoubt)) return;
    for (const partition of this.#partitions) {
      if (move.cause && !move.repeat && partition.isInDoubt) this.#failHead(partition, move.cause);
    }
    const batches = this.#partitions.flatMap(({ queue }) => queue);
    [this.#move, this.freshSession, this.#batchedEvents, this.#batchedBytes] = [undefined, undefined, 0, 0];
    this.#resize(move.count);
    for (const batch of batches) {
      for (const [, record, delivery] of entriesOf(batch)) {
        // Only a recreated stream can lack the event's partition.
        if (!this.#addToBatch(record, delivery) && move.cause) delivery.reject(new PublishError(move.cause, false));
      }
    }
  }

  #resize(count: number): void {
    this.#partitions = Array.from({ length: count }, () => new Partition());
    this.#sticky = Math.floor(Math.random() * count);
  }

  #rotateSticky(closed: number): void {
    if (closed === this.#sticky) this.#sticky = (closed + 1) % this.partitionCount;
  }

  #append(batch: Batch, record: EventRecord, delivery: Delivery, isKeyed: boolean): void {
    batch.add(record);
    batch.deliveries.push(delivery);
    batch.cost += costOf(record);
    batch.hasKeys ||= isKeyed;
    batch.hasDeliveryTimes ||= record.headers.some(isDeliveryTime);
  }

  #endSession(partition: Partition): void {
    if (partition.session === this.freshSession) this.freshSession = undefined;
    [partition.session, partition.sequence, partition.suspect] = [undefined, 0, undefined];
    if (partition.queue[0]) partition.queue[0].encoded = undefined;
  }

  #removeHead(partition: Partition): void {
    const batch = partition.queue.shift();
    this.#batchedEvents -= batch?.count ?? 0;
    this.#batchedBytes -= batch?.cost ?? 0;
    if (this.#batchedEvents === 0) this.#spare = [];
  }

  #failHead(partition: Partition, cause: MeridianError): void {
    const error = new PublishError(cause, partition.isInDoubt);
    for (const delivery of partition.queue[0]?.deliveries ?? []) delivery.reject(error);
    this.#removeHead(partition);
  }

  /** Fails the later events of the partition too, so that no key has a hole before a stored event. */
  #failPartition(partition: Partition, error: MeridianError): void {
    while (partition.queue.length > 0) this.#failHead(partition, error);
    [partition.violations, partition.rejections, partition.resumeAt] = [0, 0, 0];
    this.#endSession(partition);
  }
}

function* entriesOf(batch: Batch): Generator<[number, EventRecord, Delivery]> {
  for (const [index, record] of batch.records().entries()) {
    const delivery = batch.deliveries[index];
    if (delivery) yield [index, record, delivery];
  }
}
