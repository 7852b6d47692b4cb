// Defines events, and validates an event before it is published.

import { isDate, isUint8Array } from 'node:util/types';
import { inRange, MeridianError, protocolError } from './errors.js';
import type { Lane as LaneMessage } from './gen/meridian/v1/common_pb.js';
import type { StoredEvent } from './gen/meridian/v1/events_pb.js';
import { DAY_MS } from './time.js';

/** Binary data. A string is encoded as UTF-8. */
export type Bytes = Uint8Array | string;

/** An event to publish. */
export interface NewEvent<V = Bytes> {
  /** Events with the same key go to the same partition, in order. Events without a key are spread evenly. */
  key?: Bytes | null | undefined;
  /** The payload. `null` is a tombstone, and `undefined` is an error. */
  value: V | null;
  /** An object, or a list of name-value pairs if a name repeats. */
  headers?: Readonly<Record<string, Bytes | null>> | readonly (readonly [string, Bytes | null])[] | undefined;
  /** The event's time, as a date or in Unix milliseconds. The default is the current time. */
  timestamp?: Date | number | undefined;
  /** Selects the partition regardless of the key. */
  partition?: number | undefined;
  /**
   * Identifies the event within its stream, in 1 to 256 bytes. Within the stream's idempotency window, a repeat stores
   * nothing and is acknowledged with the first position. The same key with other content fails.
   */
  idempotencyKey?: string | undefined;
  /** The time before which work queues do not deliver the event, at most 30 days ahead. Other readers ignore it. */
  deliverAt?: Date | undefined;
}

/** The log that one incarnation of one region writes for one partition. Its offsets are contiguous. */
export interface Lane {
  readonly streamId: bigint;
  readonly partition: number;
  /** ID of the region in which the events were published. */
  readonly region: number;
  readonly incarnation: number;
}

/** A header's name and value. */
export type Header = [name: string, value: Buffer | null];

/** A stored event. Its buffers are views of a network message, so copy those that you keep for long. */
export interface ConsumedEvent<V = Buffer> {
  readonly lane: Lane;
  readonly offset: bigint;
  /** In a home stream or an ordered stream: the Kafka offset, which is the same in every region. A job has none. */
  readonly streamOffset?: bigint;
  /** The time of storage as a hybrid logical clock: Unix milliseconds in the high 48 bits, a counter in the low 16. */
  readonly hlc: bigint;
  /** The event's time in Unix milliseconds. */
  readonly timestamp: number;
  readonly key: Buffer | null;
  /** The payload, or `null` for a tombstone. */
  readonly value: V | null;
  readonly headers: Header[];
}

/** An event in the form in which a batch stores it. */
export interface EventRecord {
  key: Uint8Array | null;
  value: Uint8Array | null;
  headers: [name: Uint8Array, value: Uint8Array | null][];
  timestamp: number;
}

const MAX_HEADERS = 1024;
const MAX_TIMESTAMP = 2 ** 48 - 1;
const MAX_IDEMPOTENCY_KEY_BYTES = 256;
const MAX_DELIVERY_DELAY_MS = 30 * DAY_MS;
export const DELIVER_AT_HEADER = 'meridian-deliver-at';
const DELIVER_AT_NAME = Buffer.from(DELIVER_AT_HEADER);

const invalid = (message: string) => new MeridianError('INVALID_ARGUMENT', message);

function toBytes(name: string, data: unknown): Uint8Array | null {
  // Unlike instanceof, isUint8Array also accepts arrays from other realms, such as Jest's sandbox.
  if (data === null || isUint8Array(data)) return data;
  if (typeof data === 'string') return Buffer.from(data);
  throw invalid(`invalid ${name} of type ${typeof data}: expected a string, a Uint8Array or null`);
}

export const isDeliveryTime = ([name]: EventRecord['headers'][0]) =>
  name.length === DELIVER_AT_NAME.length && DELIVER_AT_NAME.equals(name);

function encodeDeliveryTime(time: unknown): Buffer {
  if (!isDate(time) || Number.isNaN(time.getTime())) throw invalid('invalid deliverAt: expected a valid Date');
  if (time.getTime() <= Date.now() + MAX_DELIVERY_DELAY_MS) return Buffer.from(String(Math.max(time.getTime(), 0)));
  throw invalid(`invalid deliverAt ${time.toISOString()}: expected a time at most 30 days ahead`);
}

export function idempotencyKeyOf({ idempotencyKey: key }: { idempotencyKey?: unknown }): string | undefined {
  if (key === undefined) return undefined;
  // Encoding would replace unpaired surrogates, so that different keys would become equal.
  if (typeof key !== 'string' || /\p{Surrogate}/u.test(key))
    throw invalid('invalid idempotencyKey: expected Unicode text');
  inRange('size of idempotencyKey', Buffer.byteLength(key), 1, MAX_IDEMPOTENCY_KEY_BYTES, 'INVALID_ARGUMENT');
  return key;
}

/** Validates an event, which may come from untyped code. `serialize` encodes the value of a typed publisher. */
export function toRecord<V>(event: NewEvent<V>, serialize?: (value: V) => Uint8Array): EventRecord {
  const { key, value, headers, timestamp, deliverAt } = (event as NewEvent<V> | null | undefined) ?? {};
  if (value === undefined) throw invalid('the event has no value: pass { value }, or { value: null } for a tombstone');
  const time = Number(timestamp ?? Date.now());
  const record: EventRecord = {
    key: toBytes('key', key ?? null),
    value: serialize && value !== null ? serialize(value) : toBytes('value', value),
    headers: [],
    timestamp: inRange('timestamp', time, 0, MAX_TIMESTAMP, 'INVALID_ARGUMENT'),
  };
  if (!headers && deliverAt === undefined) return record;
  const pairs: Iterable<unknown> =
    Symbol.iterator in (Object(headers) as object) ? (headers as []) : Object.entries(headers ?? {});
  for (const pair of pairs) {
    if (!Array.isArray(pair) || typeof pair[0] !== 'string') {
      throw invalid('invalid headers: expected an object, or a list of [name, value] pairs');
    }
    record.headers.push([Buffer.from(pair[0]), toBytes(`value of header ${pair[0]}`, pair[1])]);
  }
  if (deliverAt !== undefined) {
    record.headers = record.headers.filter((pair) => !isDeliveryTime(pair));
    record.headers.push([DELIVER_AT_NAME, encodeDeliveryTime(deliverAt)]);
  }
  inRange('number of headers', record.headers.length, 0, MAX_HEADERS, 'INVALID_ARGUMENT');
  return record;
}

export function sizeOf({ key, value, headers }: EventRecord): number {
  let size = (key?.length ?? 0) + (value?.length ?? 0);
  for (const [name, data] of headers) size += name.length + (data?.length ?? 0);
  return size;
}

export function asBuffer(bytes: Uint8Array | null | undefined): Buffer | null {
  if (!bytes) return null;
  return Buffer.isBuffer(bytes) ? bytes : Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
}

export function laneOf(lane: LaneMessage | undefined): Lane {
  if (!lane?.origin) throw protocolError('the response has no lane');
  const { region, incarnation } = lane.origin;
  return { streamId: lane.streamId, partition: lane.partition, region, incarnation };
}

export const headerOf = ({ key, value }: StoredEvent['headers'][0]): Header => [key, asBuffer(value)];

export function eventOf(lane: Lane, hlc: bigint, stored: StoredEvent): ConsumedEvent {
  return {
    lane,
    offset: stored.offset,
    hlc,
    timestamp: Number(stored.timestampMs),
    key: asBuffer(stored.key),
    value: asBuffer(stored.value),
    headers: stored.headers.map(headerOf),
  };
}

/** Formats a lane as the CLI does. */
export const formatLane = (lane: Lane) => `${lane.streamId}:${lane.partition}@r${lane.region}.${lane.incarnation}`;

/** Returns the value of the event's last header with this name, or `undefined` if there is none. */
export function header(event: { readonly headers: Header[] }, name: string): Buffer | null | undefined {
  return event.headers.findLast(([candidate]) => candidate === name)?.[1];
}
