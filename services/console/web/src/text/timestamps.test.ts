import { expect, test } from 'vitest';
import { formatLocalTime, formatUtc } from './timestamps';

const AT = Date.UTC(2026, 6, 1, 23, 5, 9, 7);

test('formats a time locally and in UTC', () => {
  const before = process.env.TZ;
  process.env.TZ = 'Asia/Kolkata';
  try {
    expect(formatLocalTime(AT)).toBe('2026-07-02 04:35:09');
    expect(formatLocalTime(BigInt(AT), true)).toBe('2026-07-02 04:35:09.007');
  } finally {
    process.env.TZ = before;
  }
  expect([formatUtc(AT), formatUtc(AT, true)]).toEqual([
    '2026-07-01 23:05:09 UTC',
    '2026-07-01 23:05:09.007 UTC',
  ]);
});

test('reports an out-of-range timestamp', () => {
  expect([formatLocalTime(2n ** 63n), formatUtc(2n ** 63n)]).toEqual(['out of range', 'out of range']);
});
