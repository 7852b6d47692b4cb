import { expect, test } from 'vitest';
import { formatCommand } from '../text/command';
import { createArgs, describeIdempotencyWindow, labelsText, parseLabels, updateArgs } from './settings';

test('describes the idempotency window that applies', () => {
  const describe = (label: string) => describeIdempotencyWindow({ 'meridian.idempotency-window-ms': label });
  expect(['600000', '86400000'].map(describe)).toEqual(['10 min', '1 d']);
  expect(describeIdempotencyWindow({})).toBe('1 d (default)');
  for (const invalid of ['999', '86400001', '1e4', '']) expect(describe(invalid)).toBe('1 d (default)');
});

test('parses one label per line', () => {
  expect(parseLabels(' team = a=b \n\n__proto__=x\nempty=')).toEqual(
    Object.fromEntries([
      ['team', 'a=b'],
      ['__proto__', 'x'],
      ['empty', ''],
    ]),
  );
  for (const bad of ['a', '=b', 'a=1\na=2']) {
    expect(parseLabels(bad), bad).toBeTypeOf('string');
  }
  expect(labelsText({ b: '1', a: '2' })).toBe('a=2\nb=1');
});

test('the CLI arguments match the forms', () => {
  expect(formatCommand(createArgs('orders', '4', { team: "it's", '-x': '1' }))).toBe(
    `meridian stream create orders --partitions 4 --label 'team=it'\\''s' --label=-x=1`,
  );
  const before = { partitions: 4, labels: { a: '1', b: '2', c: '3' } };
  expect(formatCommand(updateArgs('s', before, '8', { a: '1', b: '9' }))).toBe(
    'meridian stream update s --partitions 8 --label b=9 --remove-label c',
  );
  expect(updateArgs('s', before, '4', before.labels)).toEqual(['stream', 'update', 's']);
  expect(formatCommand(createArgs('s', '4', {}, { minRegions: 2 }))).toBe(
    'meridian stream create s --partitions 4 --min-regions 2',
  );
  expect(
    formatCommand(updateArgs('s', { ...before, minRegions: 2 }, '4', before.labels, { minRegions: 0 })),
  ).toBe('meridian stream update s --min-regions 0');
});
