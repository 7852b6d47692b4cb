import { expect, test } from 'vitest';
import { childrenOf, parseJson, sourceText } from './json';

test('preserves long numbers, key order and duplicate keys', () => {
  const json = parseJson(' {"b": 12345678901234567890, "2": [1.0, null], "b": "\\u202e"}');
  if (json === undefined) throw new Error('it is JSON');
  const parts = childrenOf(json.root);
  expect(parts.map(({ name, node }) => [name, sourceText(json, node)])).toEqual([
    ['b', '12345678901234567890'],
    ['2', '[1.0, null]'],
    ['b', '"\\u202e"'],
  ]);
  expect(parts[1] && childrenOf(parts[1].node).map(({ node }) => sourceText(json, node))).toEqual([
    '1.0',
    'null',
  ]);
});

test('treats invalid JSON as text', () => {
  for (const text of [
    '',
    '1',
    '"a"',
    'a{}',
    '{"a":1',
    '{a:1}',
    '[1,]',
    '[1]//',
    '[1] 2',
    "['a']",
    '['.repeat(1 << 20),
  ]) {
    expect(parseJson(text), text.slice(0, 9)).toBeUndefined();
  }
});
