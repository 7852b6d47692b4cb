// Encodes and decodes cursors, as defined in services/common/types/src/cursor.rs.

import { MeridianError } from '../errors.js';
import type { Lane } from '../event.js';
import { xxh64 } from './hash.js';

const [VERSION, HEADER_BYTES, ENTRY_BYTES, CHECKSUM_BYTES] = [1, 13, 16, 8];
const PARTITION_RANGE = 2 ** 20;

/** Identifies a lane within its stream by one number, which sorts by origin and then by partition. */
export const laneKey = (lane: Omit<Lane, 'streamId'>) =>
  (lane.region * 2 ** 16 + lane.incarnation) * PARTITION_RANGE + lane.partition;
export const partitionOf = (key: number) => key % PARTITION_RANGE;

/** A decoded cursor: the next offset to read in each lane. */
export class Position {
  constructor(
    readonly streamId: bigint,
    readonly offsets = new Map<number, bigint>(),
  ) {}

  /** Decodes the binary or the text form of a cursor. */
  static decode(cursor: Uint8Array | string): Position {
    const data = typeof cursor === 'string' ? Buffer.from(cursor, 'base64url') : Buffer.from(cursor);
    const end = data.length - CHECKSUM_BYTES;
    const isComplete = end >= HEADER_BYTES && end === HEADER_BYTES + ENTRY_BYTES * data.readUInt32LE(9);
    if (!isComplete || data[0] !== VERSION || xxh64(data.subarray(0, end)) !== data.readBigUInt64LE(end)) {
      throw new MeridianError('BAD_CURSOR', 'invalid cursor: it is malformed or corrupt');
    }
    const position = new Position(data.readBigUInt64LE(1));
    for (let at = HEADER_BYTES; at < end; at += ENTRY_BYTES) {
      const key = data.readUInt32LE(at) * PARTITION_RANGE + data.readUInt32LE(at + 4);
      position.offsets.set(key, data.readBigUInt64LE(at + 8));
    }
    return position;
  }

  get(key: number): bigint {
    return this.offsets.get(key) ?? 0n;
  }

  /** Moves a lane forward. A lower offset is ignored. */
  advance(key: number, next: bigint): void {
    if (next >= this.get(key)) this.offsets.set(key, next);
  }

  encode(): Buffer {
    const data = Buffer.alloc(HEADER_BYTES + ENTRY_BYTES * this.offsets.size + CHECKSUM_BYTES);
    let at = data.writeUInt32LE(this.offsets.size, data.writeBigUInt64LE(this.streamId, data.writeUInt8(VERSION)));
    for (const [key, next] of [...this.offsets].sort(([a], [b]) => a - b)) {
      at = data.writeUInt32LE(Math.floor(key / PARTITION_RANGE), at);
      at = data.writeBigUInt64LE(next, data.writeUInt32LE(partitionOf(key), at));
    }
    data.writeBigUInt64LE(xxh64(data.subarray(0, at)), at);
    return data;
  }

  toString(): string {
    return this.encode().toString('base64url');
  }
}
