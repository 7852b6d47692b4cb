// Filters events by key or text.

import type { StoredEvent } from '../../gen/meridian/v1/events_pb';
import { decodeUtf8Lossy } from './text';

export interface Filter {
  /** Matches this exact key. */
  key?: string | undefined;
  /** Matches a substring of the key, value or headers, ignoring case. */
  text?: string | undefined;
}

type SearchableEvent = Pick<StoredEvent, 'key' | 'value' | 'headers'>;

/** Returns a predicate, or `undefined` if the filter is empty. */
export function matcher({ key, text }: Filter): ((event: SearchableEvent) => boolean) | undefined {
  const keyBytes = key === undefined ? undefined : new TextEncoder().encode(key);
  const part = text?.toLowerCase();
  if (keyBytes === undefined && part === undefined) return undefined;
  const has = (bytes: Uint8Array | undefined) =>
    bytes !== undefined &&
    decodeUtf8Lossy(bytes)
      .toLowerCase()
      .includes(part ?? '');
  return (event) =>
    (keyBytes === undefined || isSame(event.key, keyBytes)) &&
    (part === undefined ||
      has(event.key) ||
      has(event.value) ||
      event.headers.some((header) => header.key.toLowerCase().includes(part) || has(header.value)));
}

function isSame(a: Uint8Array | undefined, b: Uint8Array): boolean {
  return a !== undefined && a.length === b.length && a.every((byte, index) => byte === b[index]);
}
