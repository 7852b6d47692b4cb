import { expect, test } from 'vitest';
import { diffLines } from './diff';

/** Compares texts in which each character is a line. */
function diff(before: string, after: string): string[] {
  return diffLines([...before], [...after]).map(({ kind, lines }) => `${kind} ${lines.join('')}`);
}

test('finds the fewest changes, and lists removed lines first', () => {
  expect(diff('abcd', 'xbdey')).toEqual([
    'removed a',
    'added x',
    'unchanged b',
    'removed c',
    'unchanged d',
    'added ey',
  ]);
  expect(diff('aa', 'aaa')).toEqual(['unchanged aa', 'added a']);
  expect(diff('', 'a')).toEqual(['added a']);
  expect(diff('a', '')).toEqual(['removed a']);
});

test('skips unchanged lines that are far from a change', () => {
  expect(diff('abcdefg1hijklmnopq', 'abcdefghijklmnopq2')).toEqual([
    'skipped abcd',
    'unchanged efg',
    'removed 1',
    'unchanged hij',
    'skipped klmn',
    'unchanged opq',
    'added 2',
  ]);
});

test('the blocks of very large texts still add up to both texts', () => {
  const before = Array.from({ length: 50_000 }, (_, index) => String(index));
  const after = before.toReversed();
  const without = (kind: string) =>
    diffLines(before, after).flatMap((block) => (block.kind === kind ? [] : block.lines));
  expect(without('added')).toEqual(before);
  expect(without('removed')).toEqual(after);
});
