import { expect, test } from 'vitest';
import {
  formatByteRate,
  formatBytes,
  formatCompact,
  formatCount,
  formatDuration,
  formatEventRate,
  formatPercent,
  pluralise,
} from './format';

test('groups digits and rounds compact numbers', () => {
  expect([formatCount(0), formatCount(999), formatCount(336_776), formatCount(2n ** 63n)]).toEqual([
    '0',
    '999',
    '336,776',
    '9,223,372,036,854,775,808',
  ]);
  expect([formatCompact(999), formatCompact(12_345n), formatCompact(1_250_000)]).toEqual([
    '999',
    '12.3K',
    '1.25M',
  ]);
  expect([pluralise(1, 'event'), pluralise(2n, 'event'), pluralise(2, 'entry', 'entries')]).toEqual([
    '1 event',
    '2 events',
    '2 entries',
  ]);
});

test('formats sizes in binary units and never shows 1024', () => {
  expect([
    formatBytes(0),
    formatBytes(1023),
    formatBytes(1024),
    formatBytes(1536),
    formatBytes(83n << 20n),
  ]).toEqual(['0 B', '1023 B', '1.0 KiB', '1.5 KiB', '83.0 MiB']);
  expect([formatBytes((1 << 20) - 1), formatBytes(2n ** 64n - 1n)]).toEqual(['1.0 MiB', '16.0 EiB']);
});

test('formats durations with one or two units', () => {
  expect([0, 40, 1500, 9999, 10_000, 59_999].map(formatDuration)).toEqual([
    '0 ms',
    '40 ms',
    '1.5 s',
    '9.9 s',
    '10 s',
    '59 s',
  ]);
  expect([60_000, 150_000, 3_600_000, 11_100_000, 180_000_000].map(formatDuration)).toEqual([
    '1 min',
    '2 min 30 s',
    '1 h',
    '3 h 5 min',
    '2 d 2 h',
  ]);
  expect(formatDuration(-5)).toBe('0 ms');
});

test('keeps one decimal for small rates', () => {
  expect([formatEventRate(0), formatEventRate(0.25), formatEventRate(1234.4)]).toEqual([
    '0 events/s',
    '0.3 events/s',
    '1,234 events/s',
  ]);
  expect([formatByteRate(1536.2), formatPercent(0.256)]).toEqual(['1.5 KiB/s', '26%']);
});
