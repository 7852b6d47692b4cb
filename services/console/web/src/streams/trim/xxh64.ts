// XXH64 with seed 0, the checksum at the end of a cursor.

const P1 = 0x9e3779b185ebca87n;
const P2 = 0xc2b2ae3d27d4eb4fn;
const P3 = 0x165667b19e3779f9n;
const P4 = 0x85ebca77c2b2ae63n;
const P5 = 0x27d4eb2f165667c5n;

const u64 = (value: bigint) => BigInt.asUintN(64, value);
const rotateLeft = (value: bigint, by: bigint) => u64(value << by) | (u64(value) >> (64n - by));
const round = (sum: bigint, word: bigint) => u64(rotateLeft(sum + word * P2, 31n) * P1);

export function xxh64(bytes: Uint8Array): bigint {
  const { length } = bytes;
  const view = new DataView(bytes.buffer, bytes.byteOffset, length);
  const word = (at: number) => view.getBigUint64(at, true);
  let at = 0;
  let sum = P5;
  if (length >= 32) {
    let [a, b, c, d] = [P1 + P2, P2, 0n, -P1];
    for (; at + 32 <= length; at += 32) {
      a = round(a, word(at));
      b = round(b, word(at + 8));
      c = round(c, word(at + 16));
      d = round(d, word(at + 24));
    }
    sum = rotateLeft(a, 1n) + rotateLeft(b, 7n) + rotateLeft(c, 12n) + rotateLeft(d, 18n);
    for (const part of [a, b, c, d]) sum = (sum ^ round(0n, part)) * P1 + P4;
  }
  sum += BigInt(length);
  for (; at + 8 <= length; at += 8) sum = rotateLeft(sum ^ round(0n, word(at)), 27n) * P1 + P4;
  for (; at + 4 <= length; at += 4)
    sum = rotateLeft(sum ^ (BigInt(view.getUint32(at, true)) * P1), 23n) * P2 + P3;
  for (; at < length; at += 1) sum = rotateLeft(sum ^ (BigInt(view.getUint8(at)) * P5), 11n) * P1;
  sum = u64(sum);
  sum = u64((sum ^ (sum >> 33n)) * P2);
  sum = u64((sum ^ (sum >> 29n)) * P3);
  return sum ^ (sum >> 32n);
}
