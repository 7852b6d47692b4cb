// Renders untrusted bytes as text, escaping characters that are invisible or that reorder the surrounding
// text.

const STRICT = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const LOOSE = new TextDecoder('utf-8', { ignoreBOM: true });

/** Control characters, lone surrogates, zero-width characters and bidirectional overrides. */
const INVISIBLE_CHARS = /[\p{Cc}\p{Cs}\u061c\u200b\u200e\u200f\u2028-\u202e\u2060\u2066-\u2069\ufeff]/gu;
const NAMED_ESCAPES: Readonly<Record<string, string>> = { '\n': '\\n', '\r': '\\r', '\t': '\\t' };

/** Returns `undefined` if the bytes are not valid UTF-8. */
export function decodeUtf8(bytes: Uint8Array): string | undefined {
  try {
    return STRICT.decode(bytes);
  } catch {
    return undefined;
  }
}

/** Replaces invalid sequences with U+FFFD. Intended for searching, not for display. */
export function decodeUtf8Lossy(bytes: Uint8Array): string {
  return LOOSE.decode(bytes);
}

/** Escapes invisible characters, including line breaks. */
export function escapeInvisible(text: string): string {
  return text.replace(INVISIBLE_CHARS, escaped);
}

/** Like `escapeInvisible`, but keeps line breaks and tabs. */
export function escapeMultiline(text: string): string {
  return text.replace(INVISIBLE_CHARS, (entry) =>
    entry === '\n' || entry === '\t' ? entry : escaped(entry),
  );
}

function escaped(entry: string): string {
  return NAMED_ESCAPES[entry] ?? `\\u{${(entry.codePointAt(0) ?? 0).toString(16)}}`;
}

/** Returns at most `max` bytes, without splitting a character. */
export function truncateUtf8(bytes: Uint8Array, max: number): Uint8Array {
  if (bytes.length <= max) return bytes;
  let end = max;
  // Continuation bytes start with the bits 10, and a character has at most three.
  while (end > max - 4 && end > 0 && ((bytes[end] ?? 0) & 0xc0) === 0x80) end -= 1;
  return bytes.subarray(0, end);
}

/** Returns a one-line preview of a key or value, in hex if it is not text. */
export function preview(bytes: Uint8Array, max = 160): string {
  const start = truncateUtf8(bytes, max);
  const more = start.length < bytes.length ? '…' : '';
  const text = decodeUtf8(start);
  return text === undefined
    ? `${hex(bytes.subarray(0, max / 4))}${bytes.length > max / 4 ? '…' : ''}`
    : escapeInvisible(text) + more;
}

/** `de ad be ef`. */
export function hex(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join(' ');
}

const ROW = 16;

/** Formats bytes like `hexdump -C`: the offset, sixteen bytes and their ASCII form. */
export function hexLines(bytes: Uint8Array): string[] {
  return Array.from({ length: Math.ceil(bytes.length / ROW) }, (_, row) => {
    const part = bytes.subarray(row * ROW, (row + 1) * ROW);
    const ascii = Array.from(part, (byte) =>
      byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : '.',
    ).join('');
    return `${(row * ROW).toString(16).padStart(8, '0')}  ${hex(part).padEnd(ROW * 3 - 1)}  ${ascii}`;
  });
}
