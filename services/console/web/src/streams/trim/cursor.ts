// Cursors of version 1, as services/common/types/src/cursor.rs has them: a node trims before a cursor, and makes none of a time. Pure.

import type { Lane } from '../../gen/meridian/v1/common_pb';
import { xxh64 } from './xxh64';

const VERSION = 1;
const HEAD = 13;
const ENTRY = 16;
const SUM = 8;

/** The next offset of each lane, by `laneKey`. */
export type Offsets = ReadonlyMap<bigint, bigint>;

/** Origin and partition as one number, in the order that a cursor has them in. */
export function laneKey(lane: Lane | undefined): bigint {
  const { region = 0, incarnation = 0 } = lane?.origin ?? {};
  return (BigInt(region) << 48n) | (BigInt(incarnation) << 32n) | BigInt(lane?.partition ?? 0);
}

export function cursorOf(streamId: bigint, offsets: Offsets): Uint8Array {
  const bytes = new Uint8Array(HEAD + ENTRY * offsets.size + SUM);
  const view = new DataView(bytes.buffer);
  view.setUint8(0, VERSION);
  view.setBigUint64(1, streamId, true);
  view.setUint32(9, offsets.size, true);
  let at = HEAD;
  for (const [key, next] of [...offsets].sort(([a], [b]) => (a < b ? -1 : 1))) {
    view.setUint32(at, Number(key >> 32n), true);
    view.setUint32(at + 4, Number(BigInt.asUintN(32, key)), true);
    view.setBigUint64(at + 8, next, true);
    at += ENTRY;
  }
  view.setBigUint64(at, xxh64(bytes.subarray(0, at)), true);
  return bytes;
}

/** Of a cursor that a node has taken for whole. Nothing of one of another version. */
export function offsetsOf(cursor: Uint8Array): Offsets {
  const view = new DataView(cursor.buffer, cursor.byteOffset, cursor.length);
  const offsets = new Map<bigint, bigint>();
  if (cursor[0] !== VERSION) return offsets;
  for (let at = HEAD; at + ENTRY + SUM <= cursor.length; at += ENTRY) {
    const key = (BigInt(view.getUint32(at, true)) << 32n) | BigInt(view.getUint32(at + 4, true));
    offsets.set(key, view.getBigUint64(at + 8, true));
  }
  return offsets;
}
