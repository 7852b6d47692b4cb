import { expect, test } from 'vitest';
import {
  ageError,
  ageText,
  formatRetention,
  parseRetention,
  retentionArgs,
  sizeError,
  sizeText,
} from './retention';

test('round-trips durations and sizes', () => {
  for (const text of ['7d', '36h', '90m', '61s', '61500ms', '']) {
    expect(ageError(text), text).toBeUndefined();
    expect(ageText(parseRetention(text, '').retentionMs)).toBe(text);
  }
  for (const text of ['10GiB', '1536MiB', '1B', '']) {
    expect(sizeError(text), text).toBeUndefined();
    expect(sizeText(parseRetention('', text).retentionBytes)).toBe(text);
  }
  for (const bad of ['7', 'd', '-1d', '1.5d', '7 days', '1constructor'])
    expect(ageError(bad), bad).toBeDefined();
  for (const bad of ['10', '10GB', '1.5GiB']) expect(sizeError(bad), bad).toBeDefined();
});

test('the CLI arguments match the form', () => {
  const [week, both] = [parseRetention('7d', ''), parseRetention('7d', '10GiB')];
  expect(retentionArgs({}, both)).toEqual(['--retention', '7d', '--retention-bytes', '10GiB']);
  expect(retentionArgs(both, week)).toEqual(['--retention-bytes', 'all']);
  expect(retentionArgs(week, {})).toEqual(['--retention', 'forever']);
});

test('describes retention limits', () => {
  expect(formatRetention({})).toBe('no time limit');
  expect(formatRetention(parseRetention('7d', '10GiB'))).toBe('7 d, up to 10.0 GiB per lane');
  expect(formatRetention({ retentionBytes: 2n ** 64n - 1n }, true)).toBe('no size limit');
  expect(formatRetention({ retentionMs: 2n ** 64n - 1n }, true)).toBe('no time limit');
});
