import { expect, test } from 'vitest';
import { anyKeepsLess, type Keeping, ownOf, ownTexts, ownWords } from './region-retention';
import { ageError, retentionOf, sizeError } from './retention';

const typed = (age: string, size = '', region = 'eu') => new Map([[region, { age, size }]]);
const eu = (age: string, size = ''): Keeping => ({ regionRetention: { eu: retentionOf(age, size) } });

test('what a region keeps reads back as it was typed', () => {
  for (const texts of [typed('1d'), typed('', '1GiB'), typed('forever', 'all')])
    expect(ownTexts(ownOf(texts))).toEqual(texts);
  expect(ownOf(typed('forever'))?.eu?.retentionMs).toBe(2n ** 64n - 1n);
  expect(ownOf(typed(' '))).toEqual({});
  for (const bad of [
    typed('all'),
    typed('59s'),
    typed('', 'forever'),
    typed('', '0B'),
    typed('', '99999999TiB'),
  ])
    expect(ownOf(bad)).toBeUndefined();
  // The stream's own has no bound where it is empty.
  expect([ageError('forever'), sizeError('all')]).not.toContain(undefined);
});

test('the options do the same as the form', () => {
  const words = (before: Keeping, after: Keeping) => ownWords(before, after).join(' ');
  expect(words(eu('1d'), eu('24h'))).toBe('');
  expect(words({}, eu('forever', 'all'))).toBe(
    '--region-retention eu=forever --region-retention-bytes eu=all',
  );
  expect(words(eu('1d', '1GiB'), eu('2d', '1GiB'))).toBe('--region-retention eu=2d');
  expect(words(eu('1d'), {})).toBe('--remove-region-retention eu');
  expect(words(eu('1d', '1GiB'), eu('1d'))).toBe('--remove-region-retention eu --region-retention eu=1d');
});

test('a region keeps less by its own retention, or by losing it', () => {
  const week = retentionOf('7d', '');
  expect(anyKeepsLess({}, week)).toBe(true);
  expect(anyKeepsLess(week, { ...week, ...eu('1d') })).toBe(true);
  expect(anyKeepsLess(week, { ...week, ...eu('', '1GiB') })).toBe(true);
  expect(anyKeepsLess({ ...week, ...eu('forever') }, week)).toBe(true);
  expect(anyKeepsLess({ ...week, ...eu('1d') }, week)).toBe(false);
  expect(anyKeepsLess(week, { ...week, ...eu('8d') })).toBe(false);
});
