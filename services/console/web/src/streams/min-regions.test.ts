import { expect, test } from 'vitest';
import {
  describeMinRegions,
  minRegionsArgs,
  minRegionsError,
  minRegionsText,
  parseMinRegions,
} from './min-regions';

test('round-trips the number of regions', () => {
  for (const regions of [0, 1, 3]) expect(parseMinRegions(minRegionsText(regions))).toBe(regions);
  expect(['', ' 2 ', '0'].map(minRegionsError)).toEqual(Array(3).fill(undefined));
  for (const bad of ['-1', '1.5', 'two', '1e2', '99999999999'])
    expect(minRegionsError(bad), bad).toBeDefined();
});

test('passes the option only if the value changes', () => {
  expect(minRegionsArgs(undefined, 2)).toEqual(['--min-regions', '2']);
  expect(minRegionsArgs(2, 0)).toEqual(['--min-regions', '0']);
  expect([minRegionsArgs(2, 2), minRegionsArgs(0)]).toEqual([[], []]);
});

test('describes the setting only if it is set', () => {
  expect([0, 1, 2].map(describeMinRegions)).toEqual([
    undefined,
    'after 1 region has stored the event on disk',
    'after 2 regions have stored the event on disk',
  ]);
});
