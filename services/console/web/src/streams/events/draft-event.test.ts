import { expect, test } from 'vitest';
import { buildEvent, headersError } from './draft-event';
import { toPublishJson } from './json-lines';

test('builds the same event as the CLI', () => {
  const of = (...inputText: Parameters<typeof buildEvent>) => toPublishJson(buildEvent(...inputText));
  expect(of('ada', '{"a": 1}', 'trace = 7=8\n\n trace=\n')).toBe(
    '{"key":"ada","value":"{\\"a\\": 1}","headers":[{"name":"trace","value":" 7=8"},{"name":"trace","value":""}]}',
  );
  expect([of('', '', ''), of('ada', undefined, '')]).toEqual(['{"value":""}', '{"key":"ada","value":null}']);
});

test('rejects a header line without a name or value', () => {
  expect([headersError('a=1\n\n b = \n'), headersError('a=1\nbare'), headersError('=1')]).toEqual([
    undefined,
    'Invalid header “bare”: expected NAME=VALUE.',
    'Invalid header “=1”: expected NAME=VALUE.',
  ]);
});
