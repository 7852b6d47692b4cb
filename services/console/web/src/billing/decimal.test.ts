import { expect, test } from 'vitest';
import { amountError, exact, money, perCent, sum, written } from './decimal';
import { quantity } from './meters';
import { atThisPace, daysOf, monthsSince } from './months';

test('amounts keep digits that a float loses', () => {
  expect(sum(['0.1', '0.20'])).toBe('0.30');
  expect(sum(['90071992547409931.01', '0.01', '-1'])).toBe('90071992547409930.02');
  expect([sum(['-0.05', '0.02']), sum(['1200', '34']), sum([])]).toEqual(['-0.03', '1234', '0']);
  expect(exact('9007199254740993') > exact('9007199254740992.99')).toBe(true);
  expect(money('-90071992547409931.0100', 'EUR')).toBe('-90,071,992,547,409,931.0100 EUR');
  expect(money('', '')).toBe('');
});

test('a half is rounded away from 0, and a share down', () => {
  expect(['1.005', '-1.005', '-0.004'].map((text) => written(exact(text), 2))).toEqual([
    '1.01',
    '-1.01',
    '0.00',
  ]);
  expect([perCent(exact('99.99'), exact('100')), perCent(1n, 0n)]).toEqual([99n, undefined]);
});

test('an amount that is typed is a plain number above 0', () => {
  for (const good of ['', '2500', '0.01']) expect(amountError(good), good).toBeUndefined();
  for (const bad of ['0', '0.00', '-1', '1,5', '1e3', 'NaN']) expect(amountError(bad), bad).toBeDefined();
});

test('usage is shown in the unit of its meter', () => {
  expect([quantity('ingress', 1536n), quantity('egress', -10n), quantity('requests', 12_345n)]).toEqual([
    '1.5 KiB',
    '-10 B',
    '12,345',
  ]);
  expect(quantity('storage', 3600n << 30n)).toBe('1.0 GiB-hours');
  expect([0n, 1n, 5400n].map((seconds) => quantity('streams', seconds))).toEqual([
    '0.0 stream-hours',
    '<0.1 stream-hours',
    '1.5 stream-hours',
  ]);
});

test('months are those of UTC, from the first that is metered', () => {
  const since = Date.UTC(2027, 11, 31, 23, 59);
  expect(monthsSince(since, Date.UTC(2028, 1, 1))).toEqual(['2028-02', '2028-01', '2027-12']);
  expect(monthsSince(since, 0)).toEqual(['2027-12']);
  expect([daysOf('2028-02').at(-1), daysOf('2027-12').length]).toEqual(['2028-02-29', 31]);
});

test('a forecast goes on as it went since the month or metering began', () => {
  const day = (number: number) => Date.UTC(2026, 3, number);
  expect(atThisPace(['7.00', '3.01'], '2026-04', 0, day(11))).toBe('30.03');
  expect(atThisPace(['10.00'], '2026-04', day(21), day(26))).toBe('20.00');
  expect(atThisPace(['10.00'], '2026-04', 0, day(40))).toBe('10.00');
  expect(atThisPace(['8.14'], '2026-04', day(21), day(22) - 1)).toBeUndefined();
  expect(atThisPace(['8.14'], '2026-04', 0, day(0))).toBeUndefined();
});
