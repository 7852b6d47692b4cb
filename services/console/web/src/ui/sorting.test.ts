import { expect, test } from 'vitest';
import { compare, formatSort, parseSort } from './sorting';

test('round-trips the sort order through the URL', () => {
  for (const sort of ['name', '-name', undefined]) expect(formatSort(parseSort(sort))).toBe(sort);
  expect(parseSort('-')).toEqual([]);
});

test('sorts names naturally, numbers by value and unknown values last', () => {
  expect(['node-10', 'node-9', 'Node-1'].sort(compare)).toEqual(['Node-1', 'node-9', 'node-10']);
  expect([10n, 9, undefined, 2n ** 60n].sort(compare)).toEqual([9, 10n, 2n ** 60n, undefined]);
  expect(compare(undefined, 1)).toBeGreaterThan(0);
});
