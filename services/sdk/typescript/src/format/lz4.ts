// Compresses data to an LZ4 frame. Nodes decompress batches for consumers, so the client has no decoder.

/** The magic number, the flags for independent 64 KiB blocks without checksums, and the checksum of the flags. */
const FRAME_HEADER = [0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82];
const BLOCK_BYTES = 1 << 16;
const UNCOMPRESSED_BLOCK = 2 ** 31;
const MIN_MATCH = 4;
/** The format forbids matches that start in the last 12 bytes of a block, or that cover its last 5. */
const [MATCH_START_MARGIN, MATCH_END_MARGIN] = [12, 5];

/** Maps the hash of four bytes to their last position in the block. */
const positions = new Uint16Array(1 << 13);

export function compressLz4(data: Buffer): Buffer {
  const out = Buffer.allocUnsafe(data.length + (data.length >> 7) + 64);
  out.set(FRAME_HEADER);
  let at = FRAME_HEADER.length;
  for (let start = 0; start < data.length; start += BLOCK_BYTES) {
    const block = data.subarray(start, start + BLOCK_BYTES);
    const size = compressBlock(block, out, at + 4) - at - 4;
    if (size >= block.length) out.set(block, at + 4);
    out.writeUInt32LE(size < block.length ? size : block.length + UNCOMPRESSED_BLOCK, at);
    at += 4 + Math.min(size, block.length);
  }
  return out.subarray(0, out.writeUInt32LE(0, at));
}

/** Writes the block's sequences at `to`, and returns their end. */
function compressBlock(block: Buffer, out: Buffer, to: number): number {
  const view = new DataView(block.buffer, block.byteOffset, block.length);
  positions.fill(0);
  let anchor = 0;
  for (let at = 1, misses = 0; at < block.length - MATCH_START_MARGIN;) {
    const word = view.getInt32(at, true);
    const slot = Math.imul(word, 0x9e3779b1) >>> 19;
    const match = positions[slot]!;
    positions[slot] = at;
    if (view.getInt32(match, true) !== word) {
      // Take longer steps through data that does not compress.
      at += 1 + (misses++ >> 6);
      continue;
    }
    let length = MIN_MATCH;
    while (at + length < block.length - MATCH_END_MARGIN && block[at + length] === block[match + length]) length++;
    to = writeLiterals(block, anchor, at, Math.min(length - MIN_MATCH, 15), out, to);
    to = writeLength(length - MIN_MATCH, out, out.writeUInt16LE(at - match, to));
    anchor = at += length;
    misses = 0;
  }
  return writeLiterals(block, anchor, block.length, 0, out, to);
}

function writeLiterals(block: Buffer, start: number, end: number, matchToken: number, out: Buffer, to: number): number {
  out[to] = (Math.min(end - start, 15) << 4) | matchToken;
  to = writeLength(end - start, out, to + 1);
  if (end - start > 64) return to + block.copy(out, to, start, end);
  while (start < end) out[to++] = block[start++]!;
  return to;
}

/** Writes the part of a length that does not fit in the token. */
function writeLength(length: number, out: Buffer, to: number): number {
  for (let rest = length - 15; rest >= 0; rest -= 255) out[to++] = Math.min(rest, 255);
  return to;
}
