// Builds and validates an event from the publish form.

/** The limit for the key, value and headers together. */
export const MAX_EVENT_BYTES = 1 << 20;

export interface DraftEvent {
  key?: Uint8Array;
  value?: Uint8Array;
  headers: { key: string; value?: Uint8Array }[];
}

/** Returns an error message unless every header line is NAME=VALUE. */
export function headersError(headers: string): string | undefined {
  const invalidLine = headers
    .split('\n')
    .find((line) => line.trim() !== '' && !/^\s*[^=\s][^=]*=/.test(line));
  return invalidLine === undefined ? undefined : `Invalid header “${invalidLine}”: expected NAME=VALUE.`;
}

/** An empty `key` means no key. An undefined `value` makes the event a tombstone. */
export function buildEvent(key: string, value: string | undefined, headers: string): DraftEvent {
  const bytes = (text: string) => new TextEncoder().encode(text);
  return {
    ...(key !== '' && { key: bytes(key) }),
    ...(value !== undefined && { value: bytes(value) }),
    headers: headers
      .split('\n')
      .filter((line) => line.includes('='))
      .map((line) => {
        const at = line.indexOf('=');
        return { key: line.slice(0, at).trim(), value: bytes(line.slice(at + 1)) };
      }),
  };
}
