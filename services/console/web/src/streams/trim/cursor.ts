// Encodes and decodes version 1 cursors, in the format of the Rust `Cursor` type. A node trims only by
// cursor, so the console converts times itself.

import type { Lane } from '../../gen/meridian/v1/common_pb';
import { xxh64 } from './xxh64';

const VERSION = 1;
const HEADER_BYTES = 13;
const ENTRY_BYTES = 16;
const CHECKSUM_BYTES = 8;

/** The next offset of each lane, by `laneKey`. */
export type Offsets = ReadonlyMap<bigint, bigint>;

/** Packs a lane's origin and partition into one number that sorts in cursor order. */
export function laneKey(lane: Lane | undefined): bigint {
  const { region = 0, incarnation = 0 } = lane?.origin ?? {};
  return (BigInt(region) << 48n) | (BigInt(incarnation) << 32n) | BigInt(lane?.partition ?? 0);
}

export function encodeCursor(streamId: bigint, offsets: Offsets): Uint8Array {
  const bytes = new Uint8Array(HEADER_BYTES + ENTRY_BYTES * offsets.size + CHECKSUM_BYTES);
  const view = new DataView(bytes.buffer);
  view.setUint8(0, VERSION);
  view.setBigUint64(1, streamId, true);
  view.setUint32(9, offsets.size, true);
  let at = HEADER_BYTES;
  for (const [key, next] of [...offsets].sort(([a], [b]) => (a < b ? -1 : 1))) {
    view.setUint32(at, Number(key >> 32n), true);
    view.setUint32(at + 4, Number(BigInt.asUintN(32, key)), true);
    view.setBigUint64(at + 8, next, true);
    at += ENTRY_BYTES;
  }
  view.setBigUint64(at, xxh64(bytes.subarray(0, at)), true);
  return bytes;
}

/** Decodes a cursor that a node has already validated. Returns no offsets for other versions. */
export function decodeCursor(cursor: Uint8Array): Offsets {
  const view = new DataView(cursor.buffer, cursor.byteOffset, cursor.length);
  const offsets = new Map<bigint, bigint>();
  if (cursor[0] !== VERSION) return offsets;
  for (let at = HEADER_BYTES; at + ENTRY_BYTES + CHECKSUM_BYTES <= cursor.length; at += ENTRY_BYTES) {
    const key = (BigInt(view.getUint32(at, true)) << 32n) | BigInt(view.getUint32(at + 4, true));
    offsets.set(key, view.getBigUint64(at + 8, true));
  }
  return offsets;
}
