// Stores the events, consumer groups and work queues of one in-memory stream.

import { create } from '@bufbuild/protobuf';
import type { EventRecord } from '../event.js';
import { laneKey, partitionOf, Position } from '../format/position.js';
import { type StoredEvent, StoredEventSchema } from '../gen/meridian/v1/events_pb.js';
import type { GroupStart, HeartbeatRequest } from '../gen/meridian/v1/groups_pb.js';
import type { Stream } from '../gen/meridian/v1/streams_pb.js';

export const ORIGIN = { region: 1, incarnation: 1 };
export const keyOf = (partition: number) => laneKey({ ...ORIGIN, partition });

export interface Entry {
  partition: number;
  event: StoredEvent;
}

export class MemoryStream {
  /** The events of all partitions, in the order in which they were stored. */
  readonly entries: Entry[] = [];
  readonly end: Position;
  readonly groups = new Map<string, MemoryGroup>();
  readonly queues = new Map<string, MemoryQueue>();

  constructor(public row: Stream) {
    this.end = new Position(row.id);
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
      this.entries.push({ partition, event });
    }
    this.end.advance(keyOf(partition), first + BigInt(records.length));
    return first;
  }

  positionOf(from: GroupStart['from'] | undefined): Position {
    if (from?.case === 'cursor') return Position.decode(from.value);
    const position = new Position(this.row.id, new Map(from?.case && from.case !== 'earliest' ? this.end.offsets : []));
    for (const { partition, event } of from?.case === 'timeMs' ? this.entries.toReversed() : []) {
      if (event.timestampMs >= (from?.value as bigint)) position.offsets.set(keyOf(partition), event.offset);
    }
    return position;
  }
}

export class MemoryGroup {
  generation = 1n;
  readonly #members: string[] = [];
  readonly #owners = new Map<number, { member: string; epoch: bigint; giveUp: boolean }>();

  constructor(readonly committed: Position) {}

  /** Spreads the partitions over the members. A partition moves only once its owner has released it. */
  heartbeat({ member, holds, leaves }: HeartbeatRequest, partitions: number): void {
    if (!this.#members.includes(member)) this.#members.push(member);
    if (leaves) this.#members.splice(this.#members.indexOf(member), 1);
    for (let partition = 0; partition < partitions; partition++) {
      const [owner, target] = [this.#owners.get(partition), this.#members[partition % this.#members.length]];
      const isReleased =
        owner?.member === member && (leaves || (owner.giveUp && !holds.some((held) => held.partition === partition)));
      if (isReleased) this.#owners.delete(partition);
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
    return owned.map(([partition, { epoch, giveUp }]) => ({ partition, epoch, giveUp }));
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
  readonly leased = new Map<string, Entry & { tries: number }>();
  readonly waiting: (Entry & { tries: number })[] = [];
  #taken = 0;

  /** Queues the stream's new events. */
  fill({ entries }: MemoryStream): void {
    for (const entry of entries.slice(this.#taken)) this.waiting.push({ ...entry, tries: 0 });
    this.#taken = entries.length;
  }
}
