import { expect, test } from 'vitest';
import { formatDecimal, formatMoney, parseDecimal, percentage, sum } from './decimal';
import { formatQuantity } from './meters';
import { daysOf, monthsSince, projectMonthEnd } from './months';

test('amounts keep digits that a float would lose', () => {
  expect(sum(['0.1', '0.20'])).toBe('0.30');
  expect(sum(['90071992547409931.01', '0.01', '-1'])).toBe('90071992547409930.02');
  expect([sum(['-0.05', '0.02']), sum(['1200', '34']), sum([])]).toEqual(['-0.03', '1234', '0']);
  expect(parseDecimal('9007199254740993') > parseDecimal('9007199254740992.99')).toBe(true);
  expect(formatMoney('-90071992547409931.0100', 'EUR')).toBe('-90,071,992,547,409,931.0100 EUR');
  expect(formatMoney('', '')).toBe('');
});

test('rounds halves away from zero and percentages down', () => {
  expect(['1.005', '-1.005', '-0.004'].map((text) => formatDecimal(parseDecimal(text), 2))).toEqual([
    '1.01',
    '-1.01',
    '0.00',
  ]);
  expect([percentage(parseDecimal('99.99'), parseDecimal('100')), percentage(1n, 0n)]).toEqual([
    99n,
    undefined,
  ]);
});

test('formats usage in the unit of its meter', () => {
  expect([
    formatQuantity('ingress', 1536n),
    formatQuantity('egress', -10n),
    formatQuantity('requests', 12_345n),
  ]).toEqual(['1.5 KiB', '-10 B', '12,345']);
  expect(formatQuantity('storage', 3600n << 30n)).toBe('1.0 GiB-hours');
  expect(formatQuantity('tiered_storage', 7200n << 20n)).toBe('2.0 MiB-hours');
  expect(formatQuantity('storage', 7200n)).toBe('2 byte-hours');
  expect([0n, 1n, 5400n].map((seconds) => formatQuantity('streams', seconds))).toEqual([
    '0.0 stream-hours',
    '<0.1 stream-hours',
    '1.5 stream-hours',
  ]);
});

test('lists UTC months since metering started', () => {
  const since = Date.UTC(2027, 11, 31, 23, 59);
  expect(monthsSince(since, Date.UTC(2028, 1, 1))).toEqual(['2028-02', '2028-01', '2027-12']);
  expect(monthsSince(since, 0)).toEqual(['2027-12']);
  expect([daysOf('2028-02').at(-1), daysOf('2027-12').length]).toEqual(['2028-02-29', 31]);
});

test('projects spend linearly from the start of the month or of metering', () => {
  const day = (number: number) => Date.UTC(2026, 3, number);
  expect(projectMonthEnd(['7.00', '3.01'], '2026-04', 0, day(11))).toBe('30.03');
  expect(projectMonthEnd(['10.00'], '2026-04', day(21), day(26))).toBe('20.00');
  expect(projectMonthEnd(['10.00'], '2026-04', 0, day(40))).toBe('10.00');
  expect(projectMonthEnd(['8.14'], '2026-04', day(21), day(22) - 1)).toBeUndefined();
  expect(projectMonthEnd(['8.14'], '2026-04', 0, day(0))).toBeUndefined();
});
