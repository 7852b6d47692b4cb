// Implements the hash functions of the wire formats, none of which Node.js provides.

const CRC_TABLES = new Int32Array(8 * 256);
for (let byte = 0; byte < 256; byte++) {
  let crc = byte;
  for (let table = 0; table < 8; table++) {
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0);
    CRC_TABLES[table * 256 + byte] = crc;
  }
}

/** Computes CRC-32C, eight bytes at a time. */
export function crc32c(data: Uint8Array): number {
  const view = new DataView(data.buffer, data.byteOffset, data.length);
  const t = CRC_TABLES;
  let crc = -1;
  let at = 0;
  for (const end = data.length - 8; at <= end; at += 8) {
    const a = crc ^ view.getInt32(at, true);
    const b = view.getInt32(at + 4, true);
    crc = t[1792 + (a & 255)]! ^ t[1536 + ((a >>> 8) & 255)]! ^ t[1280 + ((a >>> 16) & 255)]! ^ t[1024 + (a >>> 24)]!;
    crc ^= t[768 + (b & 255)]! ^ t[512 + ((b >>> 8) & 255)]! ^ t[256 + ((b >>> 16) & 255)]! ^ t[b >>> 24]!;
  }
  for (; at < data.length; at++) crc = (crc >>> 8) ^ t[(crc ^ data[at]!) & 255]!;
  return ~crc >>> 0;
}

/** Returns the partition of a key. All Meridian clients use this mapping, as does Kafka's murmur2 partitioner. */
export function partitionForKey(key: Uint8Array | string, partitions: number): number {
  const data = typeof key === 'string' ? Buffer.from(key) : key;
  const m = 0x5bd1e995;
  let hash = 0x9747b28c ^ data.length;
  let at = 0;
  for (; at + 4 <= data.length; at += 4) {
    const word = Math.imul(data[at]! | (data[at + 1]! << 8) | (data[at + 2]! << 16) | (data[at + 3]! << 24), m);
    hash = Math.imul(hash, m) ^ Math.imul(word ^ (word >>> 24), m);
  }
  for (let rest = at; rest < data.length; rest++) hash ^= data[rest]! << (8 * (rest - at));
  if (at < data.length) hash = Math.imul(hash, m);
  hash = Math.imul(hash ^ (hash >>> 13), m);
  return ((hash ^ (hash >>> 15)) & 0x7fffffff) % partitions;
}

const [P1, P2, P3] = [0x9e3779b185ebca87n, 0xc2b2ae3d27d4eb4fn, 0x165667b19e3779f9n];
const [P4, P5] = [0x85ebca77c2b2ae63n, 0x27d4eb2f165667c5n];
const u64 = (value: bigint) => BigInt.asUintN(64, value);
const rotate = (value: bigint, bits: bigint) => u64(value << bits) | (u64(value) >> (64n - bits));
const round = (sum: bigint, word: bigint) => u64(rotate(sum + word * P2, 31n) * P1);

/** Computes XXH64 with seed 0. */
export function xxh64(data: Buffer): bigint {
  let hash = P5;
  let at = 0;
  if (data.length >= 32) {
    let sums = [P1 + P2, P2, 0n, -P1];
    for (; at + 32 <= data.length; at += 32) sums = sums.map((sum, i) => round(sum, data.readBigUInt64LE(at + 8 * i)));
    hash = [1n, 7n, 12n, 18n].reduce((total, bits, i) => total + rotate(sums[i]!, bits), 0n);
    for (const sum of sums) hash = u64((hash ^ round(0n, sum)) * P1 + P4);
  }
  hash += BigInt(data.length);
  for (; at + 8 <= data.length; at += 8) hash = rotate(hash ^ round(0n, data.readBigUInt64LE(at)), 27n) * P1 + P4;
  for (; at + 4 <= data.length; at += 4) hash = rotate(hash ^ (BigInt(data.readUInt32LE(at)) * P1), 23n) * P2 + P3;
  for (; at < data.length; at++) hash = rotate(hash ^ (BigInt(data[at]!) * P5), 11n) * P1;
  hash = u64(hash);
  hash = u64((hash ^ (hash >> 33n)) * P2);
  hash = u64((hash ^ (hash >> 29n)) * P3);
  return hash ^ (hash >> 32n);
}
