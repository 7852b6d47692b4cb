import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { GetRetentionResponseSchema } from '../../gen/meridian/v1/cluster_pb';
import { LaneSchema } from '../../gen/meridian/v1/common_pb';
import { cursorText } from '../events/start-position';
import { formatDeletions } from '../retention-status/deletion-preview';
import { decodeCursor, encodeCursor, laneKey } from './cursor';
import { parseTrimPoint, type TrimPoint, trimArgs, trimCursor } from './trim';
import { xxh64 } from './xxh64';

/** A cursor printed by a released version: stream 7, region 2, partition 1, offset 4. */
const RELEASED = 'AQcAAAAAAAAAAQAAAAEAAgABAAAABAAAAAAAAABgp02k_ynIrg';
const NOW = Date.parse('2026-12-24T12:00:00Z');
const TIME: TrimPoint = { at: 'time', ms: NOW };

const lane = (partition: number, region = 2) =>
  create(LaneSchema, { partition, origin: { region, incarnation: 1 } });
/** Each lane is its first offset, first retained offset and end, in partition order. */
const response = (region: string, ...lanes: [bigint, bigint, bigint][]) =>
  create(GetRetentionResponseSchema, {
    streamId: 7n,
    region,
    lanes: lanes.map(([first, keptFrom, next], index) => ({ lane: lane(index), first, keptFrom, next })),
  });
const cursor = (...offsets: bigint[]) =>
  encodeCursor(7n, new Map(offsets.map((next, index) => [laneKey(lane(index)), next])));

test('the checksum matches the reference implementation', () => {
  for (const [length, sum] of [
    [0, 0xef46db3751d8e999n],
    [3, 0x5dcef3c6109ca4cfn],
    [13, 0xb1e89cf591b50d22n],
    [29, 0x3617043929b916f7n],
    [32, 0x668702b9c5fbf5ecn],
    [45, 0xe46cc6d79f2df21fn],
    [1037, 0x7549ede1bc4ca663n],
  ] as const) {
    expect(xxh64(Uint8Array.from({ length }, (_, index) => index * 37 + 200)), `${length} bytes`).toBe(sum);
  }
});

test('encodes a cursor as nodes do, sorted by origin and partition', () => {
  expect(cursorText(encodeCursor(7n, new Map([[laneKey(lane(1)), 4n]])))).toBe(RELEASED);
  const inOrder = [lane(9, 1), lane(2), lane(10)].map((entry) => [laneKey(entry), 2n ** 60n + 1n] as const);
  expect([...decodeCursor(encodeCursor(7n, new Map([...inOrder].reverse())))]).toEqual(inOrder);
});

test('accepts a past time or a cursor as the trim point', () => {
  const args = (text: string) => {
    const before = parseTrimPoint(text, NOW);
    return typeof before === 'string' ? before : trimArgs('orders', before).join(' ');
  };
  expect(args('-1d')).toBe('stream trim orders --before 2026-12-23T12:00:00.000Z');
  expect(args('now')).toBe('stream trim orders --before 2026-12-24T12:00:00.000Z');
  expect(args('2026-12-01')).toBe('stream trim orders --before 2026-12-01T00:00:00.000Z');
  expect(args(` ${RELEASED} `)).toBe(`stream trim orders --before ${RELEASED}`);
  expect(args('2999-01-01')).toMatch(/not be in the future/);
  for (const bad of ['', '30d', '+1h', 'start', 'end', '-999999w'])
    expect(args(bad), bad).toMatch(/^Enter a time/);
});

test('a trim by time covers every region and skips unaffected lanes', () => {
  const responses = [response('us', [0n, 5n, 9n], [3n, 3n, 9n]), response('eu', [0n, 4n, 4n], [7n, 7n, 9n])];
  expect(trimCursor(7n, TIME, { answers: responses, unreachable: [] })).toEqual(cursor(5n));
  expect(trimCursor(7n, TIME, { answers: responses, unreachable: ['ap'] })).toMatch(
    /requires a response from every region/,
  );
  expect(trimCursor(6n, TIME, { answers: responses, unreachable: [] })).toMatch(
    /recreated with the same name/,
  );
  expect(trimCursor(7n, TIME, { answers: [response('us', [3n, 3n, 9n])], unreachable: [] })).toMatch(
    /^Nothing to trim/,
  );
});

test('uses a cursor unchanged unless it is beyond the end', () => {
  const responses = [response('us', [0n, 9n, 9n]), response('eu', [0n, 4n, 4n])];
  const at = (given: Uint8Array, unreachable: string[] = []) =>
    trimCursor(7n, { at: 'cursor', cursor: given }, { answers: responses, unreachable });
  expect(at(cursor(9n))).toEqual(cursor(9n));
  expect(at(cursor(10n))).toMatch(/beyond the end/);
  expect(at(cursor(9n, 1n))).toMatch(/beyond the end/);
  expect(at(cursor(10n), ['ap'])).toEqual(cursor(10n));
});

test('describes deletions by region', () => {
  const responses = [response('us', [0n, 1200n, 2000n], [6n, 40n, 50n]), response('eu', [3n, 3n, 9n])];
  expect(formatDeletions({ answers: responses, unreachable: ['ap'] })).toBe(
    '1,234 events in us and an unknown number in ap',
  );
  expect(formatDeletions({ answers: responses.slice(1), unreachable: [] })).toBeUndefined();
});
