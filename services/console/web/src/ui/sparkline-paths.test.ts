import { expect, test } from 'vitest';
import { sparkPaths } from './sparkline-paths';

test('scales from zero to the maximum, with breaks at unknown values', () => {
  expect(sparkPaths([0, 10, 5], 20, 22)).toEqual(['M0 21L10 1L20 11']);
  expect(sparkPaths([1, 2, undefined, 2, undefined], 40, 22)).toEqual(['M0 11L10 1', 'M30 1h1']);
  expect(sparkPaths([], 40, 22)).toEqual([]);
  expect(sparkPaths([0, 0], 40, 22)).toEqual(['M0 21L40 21']);
});
