import { expect, test } from 'vitest';
import { BoundedBuffer } from './bounded-buffer';
import { matcher } from './filter';

const bytes = (text: string) => new TextEncoder().encode(text);

test('matches a key exactly and text as a substring', () => {
  const event = {
    key: bytes('c-42'),
    value: bytes('{"city":"Köln"}'),
    headers: [{ key: 'Trace', value: bytes('7F') }],
  } as never;
  const matches = (filter: Parameters<typeof matcher>[0]) => matcher(filter)?.(event);
  expect(matches({})).toBeUndefined();
  expect([matches({ key: 'c-42' }), matches({ key: 'c-4' }), matches({ key: 'C-42' })]).toEqual([
    true,
    false,
    false,
  ]);
  expect(['KÖLN', 'c-4', 'trace', '7f', 'x'].map((text) => matches({ text }))).toEqual([
    true,
    true,
    true,
    true,
    false,
  ]);
  expect(matches({ key: 'c-42', text: 'x' })).toBe(false);
  expect(matcher({ key: '' })?.({ headers: [] })).toBe(false);
});

test('the buffer stays within its limits, newest first', () => {
  const held = new BoundedBuffer<number>(3, 100);
  for (let number = 0; number < 50; number += 1) {
    held.push(number, 10);
    expect(held.newestFirst()).toEqual([number, number - 1, number - 2].filter((entry) => entry >= 0));
  }
  expect([held.size, held.dropped]).toEqual([3, 47]);
  held.push(50, 95);
  expect(held.newestFirst()).toEqual([50]);
  held.push(51, 1000);
  expect(held.newestFirst()).toEqual([51]);
});
