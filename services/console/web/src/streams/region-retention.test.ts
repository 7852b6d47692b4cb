import { expect, test } from 'vitest';
import { overrideArgs, overrideForms, parseOverrides, type RetentionSettings } from './region-retention';
import { ageError, parseRetention, sizeError } from './retention';

const inputText = (age: string, size = '', region = 'eu') => new Map([[region, { age, size }]]);
const eu = (age: string, size = ''): RetentionSettings => ({
  regionRetention: { eu: parseRetention(age, size) },
});

test('round-trips region overrides', () => {
  for (const searchTexts of [inputText('1d'), inputText('', '1GiB'), inputText('unlimited', 'unlimited')])
    expect(overrideForms(parseOverrides(searchTexts))).toEqual(searchTexts);
  expect(parseOverrides(inputText('forever'))?.eu?.retentionMs).toBe(2n ** 64n - 1n);
  expect(parseOverrides(inputText(' '))).toEqual({});
  for (const bad of [inputText('all'), inputText('', 'forever'), inputText('', '99999999TiB')])
    expect(parseOverrides(bad)).toBeUndefined();
  // The stream's default is unlimited if its field is empty.
  expect([ageError('forever'), sizeError('all')]).not.toContain(undefined);
});

test('the CLI arguments match the form', () => {
  const args = (before: RetentionSettings, after: RetentionSettings) => overrideArgs(before, after).join(' ');
  expect(args(eu('1d'), eu('24h'))).toBe('');
  expect(args({}, eu('forever', 'all'))).toBe(
    '--region-retention eu=forever --region-retention-bytes eu=all',
  );
  expect(args(eu('1d', '1GiB'), eu('2d', '1GiB'))).toBe('--region-retention eu=2d');
  expect(args(eu('1d'), {})).toBe('--remove-region-retention eu');
  expect(args(eu('1d', '1GiB'), eu('1d'))).toBe('--remove-region-retention eu --region-retention eu=1d');
});
