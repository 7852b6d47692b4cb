// Encodes batches in Kafka's RecordBatch v2 format, as described in services/common/batch/src/layout.rs.

import zlib from 'node:zlib';
import { settingsError } from '../errors.js';
import type { EventRecord } from '../event.js';
import { crc32c } from './hash.js';
import { compressLz4 } from './lz4.js';

const HEADER_BYTES = 61;

/** A compression codec for batches. */
export type Compression = 'none' | 'gzip' | 'lz4' | 'zstd';

export interface Codec {
  id: number;
  compress: (data: Buffer) => Buffer;
}

export function codecOf(name: Compression): Codec {
  const codecs = new Map<string, Codec>([
    ['none', { id: 0, compress: (data) => data }],
    ['gzip', { id: 1, compress: (data) => zlib.gzipSync(data, { level: 1 }) }],
    ['lz4', { id: 3, compress: compressLz4 }],
    ['zstd', { id: 4, compress: (data) => zlib.zstdCompressSync(data) }],
  ]);
  const codec = codecs.get(name);
  if (codec) return codec;
  throw settingsError(`unsupported compression ${name}: use one of ${[...codecs.keys()].join(', ')}`);
}

/** The header fields with which a node deduplicates retries. */
export interface Producer {
  id: bigint;
  epoch: number;
  sequence: number;
}

// Timestamp deltas have up to 48 bits, so varints use arithmetic instead of 32-bit shifts.
const zigzag = (value: number) => (value < 0 ? -2 * value - 1 : 2 * value);

function varintSize(value: number): number {
  let size = 1;
  for (let rest = zigzag(value); rest >= 128; rest /= 128) size++;
  return size;
}

export function writeVarint(out: Uint8Array, at: number, value: number): number {
  let rest = zigzag(value);
  for (; rest >= 128; rest = Math.floor(rest / 128)) out[at++] = (rest % 128) | 128;
  out[at] = rest;
  return at + 1;
}

const fieldSize = (data: Uint8Array | null) => (data ? varintSize(data.length) + data.length : 1);

function writeField(out: Buffer, at: number, data: Uint8Array | null): number {
  at = writeVarint(out, at, data ? data.length : -1);
  if (data) out.set(data, at);
  return at + (data?.length ?? 0);
}

/** Reads zigzag varints and length-prefixed fields. It throws a RangeError at the end of the data. */
export class FieldReader {
  constructor(
    readonly data: Buffer,
    public at = 0,
  ) {}

  varint(): number {
    let value = 0;
    for (let scale = 1, byte = 128; byte >= 128; scale *= 128) {
      byte = this.data.readUInt8(this.at++);
      value += (byte & 127) * scale;
    }
    return value % 2 ? -(value + 1) / 2 : value / 2;
  }

  field(): Buffer | null {
    const length = this.varint();
    return length < 0 ? null : this.data.subarray(this.at, (this.at += length));
  }
}

/** Decodes the events of an uncompressed batch that this client encoded. They share the batch's memory. */
export function readRecords(batch: Buffer, firstTimestamp = Number(batch.readBigInt64BE(27))): EventRecord[] {
  const records: EventRecord[] = [];
  for (const reader = new FieldReader(batch, HEADER_BYTES); reader.at < batch.length;) {
    const [, , timeDelta] = [reader.varint(), reader.varint(), reader.varint(), reader.varint()];
    const [key, value] = [reader.field(), reader.field()];
    const headers: EventRecord['headers'] = [];
    for (let left = reader.varint(); left > 0; left--) headers.push([reader.field() ?? Buffer.of(), reader.field()]);
    records.push({ key, value, headers, timestamp: firstTimestamp + timeDelta });
  }
  return records;
}

/** Copies events into a batch as they are added. */
export class BatchBuilder {
  count = 0;
  size = HEADER_BYTES;
  #firstTimestamp = 0;
  #maxTimestamp = 0;

  /** The builder overwrites `data`, and replaces it if it is too small. */
  constructor(public data: Buffer = Buffer.allocUnsafe(HEADER_BYTES)) {}

  add({ key, value, headers, timestamp }: EventRecord): void {
    if (this.count === 0) this.#firstTimestamp = timestamp;
    this.#maxTimestamp = Math.max(this.#maxTimestamp, timestamp);
    const timeDelta = timestamp - this.#firstTimestamp;
    let length = 1 + varintSize(timeDelta) + varintSize(this.count) + fieldSize(key) + fieldSize(value);
    length += varintSize(headers.length);
    for (const [name, data] of headers) length += fieldSize(name) + fieldSize(data);

    const end = this.size + varintSize(length) + length;
    if (end > this.data.length) {
      const larger = Buffer.allocUnsafe(Math.max(end, 2 * this.data.length));
      this.data.copy(larger, 0, 0, this.size);
      this.data = larger;
    }
    const out = this.data;
    let at = writeVarint(out, this.size, length);
    out[at++] = 0;
    at = writeVarint(out, writeVarint(out, at, timeDelta), this.count++);
    at = writeVarint(out, writeField(out, writeField(out, at, key), value), headers.length);
    for (const [name, data] of headers) at = writeField(out, writeField(out, at, name), data);
    this.size = end;
  }

  records(): EventRecord[] {
    return readRecords(this.data.subarray(0, this.size), this.#firstTimestamp);
  }

  /** Encodes the batch, which may share the builder's memory. It skips compression that saves less than 1/16. */
  build(codec: Codec, producer: Producer): Buffer {
    const plain = this.data.subarray(0, this.size);
    const compressed = codec.compress(plain.subarray(HEADER_BYTES));
    const isCompressed = compressed.length < ((this.size - HEADER_BYTES) * 15) / 16;
    const batch = isCompressed ? Buffer.concat([plain.subarray(0, HEADER_BYTES), compressed]) : plain;
    batch.writeBigInt64BE(0n, 0); // base offset
    batch.writeInt32BE(batch.length - 12, 8);
    batch.writeInt32BE(-1, 12); // leader epoch
    batch.writeInt8(2, 16); // format version
    batch.writeInt16BE(isCompressed ? codec.id : 0, 21);
    batch.writeInt32BE(this.count - 1, 23);
    batch.writeBigInt64BE(BigInt(this.#firstTimestamp), 27);
    batch.writeBigInt64BE(BigInt(this.#maxTimestamp), 35);
    batch.writeBigInt64BE(producer.id, 43);
    batch.writeInt16BE(producer.epoch, 51);
    batch.writeInt32BE(producer.sequence, 53);
    batch.writeInt32BE(this.count, 57);
    batch.writeUInt32BE(crc32c(batch.subarray(21)), 17);
    return batch;
  }
}
