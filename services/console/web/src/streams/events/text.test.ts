import { expect, test } from 'vitest';
import { decodeUtf8, escapeInvisible, escapeMultiline, hexLines, preview, truncateUtf8 } from './text';

const bytes = (text: string) => new TextEncoder().encode(text);

test('decodes only valid UTF-8', () => {
  expect(decodeUtf8(bytes('\ufeffשלום 👩‍👩‍👧'))).toBe('\ufeffשלום 👩‍👩‍👧');
  expect(decodeUtf8(Uint8Array.of(0x61, 0xff))).toBeUndefined();
  // A failed decode must not affect the next one.
  expect(decodeUtf8(bytes('é'))).toBe('é');
  expect(decodeUtf8(new Uint8Array())).toBe('');
});

test('escapes invisible and bidirectional characters, but not letters', () => {
  expect(escapeInvisible('a\u202eb\u001b[2J\n\0\u2066')).toBe('a\\u{202e}b\\u{1b}[2J\\n\\u{0}\\u{2066}');
  expect(escapeInvisible('=1+1 <b>שלום</b> 👩‍👩‍👧')).toBe('=1+1 <b>שלום</b> 👩‍👩‍👧');
  expect(escapeInvisible('\ud800x')).toBe('\\u{d800}x');
  expect(escapeMultiline('a\r\n\tb\u0007')).toBe('a\\r\n\tb\\u{7}');
});

test('truncates at a character boundary', () => {
  const text = bytes('aé€😀');
  const visible = Array.from({ length: text.length + 1 }, (_, max) => decodeUtf8(truncateUtf8(text, max)));
  expect(visible).toEqual(['', 'a', 'a', 'aé', 'aé', 'aé', 'aé€', 'aé€', 'aé€', 'aé€', 'aé€😀']);
  // Binary data is cut at the limit, or slightly before it.
  expect(truncateUtf8(new Uint8Array(9).fill(0x80), 5).length).toBeLessThanOrEqual(5);
});

test('a preview is one short line', () => {
  expect(preview(bytes('{\n "a": 1}'))).toBe('{\\n "a": 1}');
  expect(preview(bytes('é'.repeat(200)), 5)).toBe('éé…');
  expect(preview(Uint8Array.of(0xff, 0x00))).toBe('ff 00');
  expect(preview(new Uint8Array(1 << 20).fill(0xff), 8)).toBe('ff ff…');
});

test('a hex dump has sixteen bytes per line', () => {
  expect(hexLines(bytes('0123456789abcdef\n'))).toEqual([
    '00000000  30 31 32 33 34 35 36 37 38 39 61 62 63 64 65 66  0123456789abcdef',
    `00000010  0a${' '.repeat(45)}  .`,
  ]);
  expect(hexLines(new Uint8Array())).toEqual([]);
});
