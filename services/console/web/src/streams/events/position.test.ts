import { expect, test } from 'vitest';
import { Position } from './position';
import { cursorText, parseFrom, parseTime } from './start-position';

const lane = (partition: number, region = 1) => ({ partition, origin: { region, incarnation: 1 } }) as never;
const events = (first: number, last: number) =>
  Array.from({ length: last - first + 1 }, (_, index) => ({ offset: BigInt(first + index) })) as never[];
const offsets = (taken: readonly { offset: bigint }[]) => taken.map(({ offset }) => Number(offset));

test('delivers each event once after a reconnect', () => {
  const position = new Position();
  expect(position.cursor).toBeUndefined();
  position.begin(Uint8Array.of(1));
  expect(offsets(position.dedupe(lane(0), events(5, 7)))).toEqual([5, 6, 7]);
  expect(offsets(position.dedupe(lane(0, 2), events(5, 6)))).toEqual([5, 6]);
  // The subscription broke before a mark, and resumes from the first cursor.
  position.begin(Uint8Array.of(9));
  expect(position.cursor).toEqual(Uint8Array.of(1));
  expect(offsets(position.dedupe(lane(0), events(5, 8)))).toEqual([8]);
  expect(offsets(position.dedupe(lane(1), events(0, 1)))).toEqual([0, 1]);
  position.mark(Uint8Array.of(2));
  expect(position.cursor).toEqual(Uint8Array.of(2));
  expect(offsets(position.dedupe(lane(0), events(9, 9)))).toEqual([9]);
});

test('reports a gap once and continues after it', () => {
  const position = new Position();
  expect([
    position.acceptGap(lane(0), 5n),
    position.acceptGap(lane(0), 5n),
    position.acceptGap(lane(0), 6n),
  ]).toEqual([true, false, true]);
  expect(offsets(position.dedupe(lane(0), events(4, 7)))).toEqual([6, 7]);
  expect(position.dedupe(lane(0), [])).toEqual([]);
});

const NOW = Date.UTC(2024, 2, 4, 12);

test('parses start positions as the CLI does', () => {
  expect(['start', 'end', ' end '].map((text) => parseFrom(text, NOW)?.at)).toEqual(['start', 'end', 'end']);
  for (const text of [
    '2024-03-04T12:00:00Z',
    '2024-03-04 12:00',
    '2024-03-04T07:00:00-05:00',
    '1709553600',
    '1709553600000',
    '-0s',
  ]) {
    expect(parseFrom(text, NOW), text).toEqual({ at: 'time', ms: NOW });
  }
  expect(parseTime('2024-03-04', NOW)).toBe(NOW - 12 * 3_600_000);
  expect([parseTime('-5m', NOW), parseTime('-1d', NOW)]).toEqual([NOW - 300_000, NOW - 86_400_000]);
  for (const bad of ['', 'yesterday', '5m', '1969-01-01', '2024-13-01', 'A', '-5y'])
    expect(parseFrom(bad, NOW), bad).toBeUndefined();
});

test('round-trips a cursor', () => {
  const cursor = Uint8Array.from({ length: 21 }, (_, index) => (index === 0 ? 1 : 251 + (index % 5)));
  const text = cursorText(cursor);
  expect(text).toMatch(/^A[\w-]+$/);
  expect(parseFrom(text, NOW)).toEqual({ at: 'cursor', cursor });
});
