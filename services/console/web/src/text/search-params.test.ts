import { expect, test } from 'vitest';
import { parseRegionSearch } from '../region/region-search';
import { enumParam, flagParam, positiveIntParam, textParam } from './search-params';

test('keeps valid URL parameters and ignores the rest', () => {
  expect(['a', '', 123, true, null, ['a'], {}].map(textParam)).toEqual([
    'a',
    undefined,
    '123',
    'true',
    undefined,
    undefined,
    undefined,
  ]);
  expect([7, '7', 0, -1, 1.5, '1e3', 2 ** 60].map(positiveIntParam)).toEqual([
    7,
    7,
    ...Array(5).fill(undefined),
  ]);
  expect([enumParam('b', ['a', 'b']), enumParam('c', ['a', 'b'])]).toEqual(['b', undefined]);
  expect([true, 'true', false, 'no'].map(flagParam)).toEqual([true, true, undefined, undefined]);
});

test('parses the dialog from a region URL', () => {
  expect(parseRegionSearch({ do: 'drain', node: '3', sort: '-end' })).toEqual({
    do: 'drain',
    node: 3,
    shard: undefined,
    sort: '-end',
  });
  expect(parseRegionSearch({ do: 'explode', node: 'x' })).toEqual({});
});
