// Stores the events, consumer groups and work queues of one in-memory stream.

import { isDeepStrictEqual } from 'node:util';
import { create } from '@bufbuild/protobuf';
import { MeridianError, messageOf } from '../errors.js';
import { asBuffer, type ConsumedEvent, DELIVER_AT_HEADER, type EventRecord, eventOf } from '../event.js';
import { partitionForKey } from '../format/hash.js';
import { laneKey, partitionOf, Position } from '../format/position.js';
import { type Event, type StoredEvent, StoredEventSchema } from '../gen/meridian/v1/events_pb.js';
import type { GroupStart, HeartbeatRequest } from '../gen/meridian/v1/groups_pb.js';
import type { Stream } from '../gen/meridian/v1/streams_pb.js';

export const ORIGIN = { region: 1, incarnation: 1 };
export const keyOf = (partition: number) => laneKey({ ...ORIGIN, partition });

/** Headers in which the repeat of an event may differ. */
const VOLATILE_HEADERS = ['traceparent', 'tracestate', 'ce_time', DELIVER_AT_HEADER];

/** Stands in for a filter expression. */
export type Predicate = (event: ConsumedEvent) => boolean;

export interface Entry {
  partition: number;
  event: StoredEvent;
  /** The event's number in its stream, starting at 1, which serves as its time of storage. */
  hlc: bigint;
}

/** Returns an event's delivery time in Unix milliseconds, or 0. */
export function deliveryTimeOf({ event }: Entry): number {
  const text = asBuffer(event.headers.findLast(({ key }) => key === DELIVER_AT_HEADER)?.value)?.toString() ?? '';
  return Number(text) || Date.parse(text) || 0;
}

export class MemoryStream {
  /** The events of all partitions, in the order in which they were stored. */
  entries: Entry[] = [];
  /** The position of the earliest retained events. */
  readonly start: Position;
  readonly end: Position;
  lastHlc = 0n;
  readonly groups = new Map<string, MemoryGroup>();
  readonly queues = new Map<string, MemoryQueue>();
  readonly #idempotencyKeys = new Map<string, { content: unknown; partition: number; offset: bigint }>();

  constructor(public row: Stream) {
    [this.start, this.end] = [new Position(row.id), new Position(row.id)];
  }

  get partitions(): number {
    return this.row.settings?.partitions ?? 1;
  }

  lane(partition: number) {
    return { streamId: this.row.id, partition, origin: ORIGIN };
  }

  /** Stores events, and returns the offset of the first one. */
  append(partition: number, records: EventRecord[]): bigint {
    const first = this.end.get(keyOf(partition));
    for (const [index, { key, value, headers, timestamp }] of records.entries()) {
      const event = create(StoredEventSchema, {
        offset: first + BigInt(index),
        timestampMs: BigInt(timestamp),
        key: key ?? undefined,
        value: value ?? undefined,
        headers: headers.map(([name, data]) => ({ key: Buffer.from(name).toString(), value: data ?? undefined })),
      });
      this.entries.push({ partition, event, hlc: ++this.lastHlc });
    }
    this.end.advance(keyOf(partition), first + BigInt(records.length));
    return first;
  }

  /** Stores an event, unless its idempotency key has been used. */
  appendOnce(idempotencyKey: string, { key, value, headers, timestampMs, partition: chosen }: Event) {
    const stable = headers.filter(({ key: name }) => !VOLATILE_HEADERS.includes(name));
    const content = [key, value, stable, chosen];
    let first = this.#idempotencyKeys.get(idempotencyKey);
    const duplicate = first !== undefined;
    if (first && !isDeepStrictEqual(first.content, content)) {
      const message = `idempotency key ${idempotencyKey} was used for another event; use a new key`;
      throw new MeridianError('INVALID_ARGUMENT', message, { details: { cause: 'idempotency_key_reused' } });
    }
    if (!first) {
      const partition =
        chosen ?? (key ? partitionForKey(key, this.partitions) : Number(this.lastHlc) % this.partitions);
      if (partition >= this.partitions)
        throw new MeridianError('NO_SUCH_PARTITION', `partition ${partition} does not exist`);
      const record: EventRecord = {
        key: key ?? null,
        value: value ?? null,
        headers: headers.map((header) => [Buffer.from(header.key), header.value ?? null]),
        timestamp: Number(timestampMs ?? Date.now()),
      };
      first = { content, partition, offset: this.append(partition, [record]) };
      this.#idempotencyKeys.set(idempotencyKey, first);
    }
    return { lane: this.lane(first.partition), offset: first.offset, duplicate };
  }

  eventOf({ partition, event, hlc }: Entry): ConsumedEvent {
    return eventOf({ ...ORIGIN, streamId: this.row.id, partition }, hlc, event);
  }

  /** Returns whether an event matches, or the reason why the filter cannot be evaluated on it. */
  evaluate(matches: Predicate | undefined, entry: Entry): boolean | { reason: string } {
    try {
      return matches ? matches(this.eventOf(entry)) : true;
    } catch (error) {
      return { reason: messageOf(error) };
    }
  }

  /** Returns the retained events that were stored after the given one. */
  entriesAfter(hlc: bigint): Entry[] {
    return this.entries.slice(Math.max(this.entries.length - Number(this.lastHlc - hlc), 0));
  }

  entriesFrom(position: Position): Entry[] {
    return this.entries.filter(({ partition, event }) => event.offset >= position.get(keyOf(partition)));
  }

  /** Deletes all stored events. */
  trim(): void {
    this.entries = [];
    for (const [key, next] of this.end.offsets) this.start.advance(key, next);
    for (const queue of this.queues.values()) queue.waiting = [];
  }

  positionOf(from: GroupStart['from'] | undefined): Position {
    if (from?.case === 'cursor') return Position.decode(from.value);
    const position = new Position(
      this.row.id,
      new Map((from?.case && from.case !== 'earliest' ? this.end : this.start).offsets),
    );
    for (const { partition, event } of from?.case === 'timeMs' ? this.entries.toReversed() : []) {
      if (event.timestampMs >= (from?.value as bigint)) position.offsets.set(keyOf(partition), event.offset);
    }
    return position;
  }
}

export class MemoryGroup {
  generation = 1n;
  readonly members: string[] = [];
  /** For each partition, the time before which events may be redeliveries. */
  readonly #repeatedBefore = new Map<number, bigint>();
  readonly #owners = new Map<number, { member: string; epoch: bigint; giveUp: boolean }>();

  constructor(
    public committed: Position,
    readonly filter: string,
  ) {}

  /** Spreads the partitions over the members. A partition moves only once its owner has released it. */
  heartbeat(
    { member, holds, leaves, uncommittedPartitions }: HeartbeatRequest,
    { partitions, lastHlc }: MemoryStream,
  ): void {
    if (!this.members.includes(member)) this.members.push(member);
    if (leaves) this.members.splice(this.members.indexOf(member), 1);
    for (let partition = 0; partition < partitions; partition++) {
      const [owner, target] = [this.#owners.get(partition), this.members[partition % this.members.length]];
      const isReleased =
        owner?.member === member && (leaves || (owner.giveUp && !holds.some((held) => held.partition === partition)));
      if (isReleased) this.#owners.delete(partition);
      if (isReleased && uncommittedPartitions.includes(partition)) this.#repeatedBefore.set(partition, lastHlc + 1n);
      if ((!owner || isReleased) && target) {
        this.#owners.set(partition, { member: target, epoch: ++this.generation, giveUp: false });
      } else if (owner && !isReleased && !owner.giveUp && owner.member !== target) {
        owner.giveUp = true;
        this.generation++;
      }
    }
  }

  assignmentOf(member: string) {
    const owned = [...this.#owners].filter(([, owner]) => owner.member === member);
    return owned.map(([partition, { epoch, giveUp }]) => ({
      partition,
      epoch,
      giveUp,
      repeatedBeforeHlc: this.#repeatedBefore.get(partition),
    }));
  }

  /** Returns the partitions that the member no longer owns. */
  commit(holds: { partition: number; epoch: bigint }[], cursor: Position): number[] {
    const lost = holds
      .filter(({ partition, epoch }) => this.#owners.get(partition)?.epoch !== epoch)
      .map((held) => held.partition);
    for (const [key, next] of cursor.offsets) if (!lost.includes(partitionOf(key))) this.committed.advance(key, next);
    return lost;
  }
}

export class MemoryQueue {
  maxTries = 5;
  deadLetters = '';
  filter = '';
  readonly leased = new Map<string, Entry & { tries: number }>();
  waiting: (Entry & { tries: number })[] = [];
  /** The dead letters that have not been redriven. */
  readonly dead: Entry[] = [];
  #lastHlc = 0n;

  /** Queues the stream's new events. */
  fill(stream: MemoryStream): void {
    this.add(stream.entriesAfter(this.#lastHlc));
    this.#lastHlc = stream.lastHlc;
  }

  add(entries: Entry[]): void {
    for (const entry of entries) this.waiting.push({ ...entry, tries: 0 });
  }
}
