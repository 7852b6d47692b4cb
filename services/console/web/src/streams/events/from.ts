// Where reading begins, as an address and `meridian consume --from` say it.

import { base64Decode, base64Encode } from '@bufbuild/protobuf/wire';

export type From =
  | { at: 'start' }
  | { at: 'end' }
  /** The first event of this time or later, in milliseconds since 1970. */
  | { at: 'time'; ms: number }
  | { at: 'cursor'; cursor: Uint8Array };

const UNITS: Readonly<Record<string, number>> = {
  s: 1000,
  m: 60_000,
  h: 3_600_000,
  d: 86_400_000,
  w: 604_800_000,
};
/** A date, and perhaps a time of day, without an offset: that is UTC. */
const BARE = /^\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.\d+)?)?)?$/;
/** From here on a number counts milliseconds, and not seconds. */
const MILLISECONDS = 100_000_000_000;

/** Undefined: it says nothing that is understood. */
export function parseFrom(text: string, now: number): From | undefined {
  const said = text.trim();
  if (said === 'start' || said === 'end') return { at: said };
  const ms = moment(said, now);
  if (ms !== undefined) return ms >= 0 ? { at: 'time', ms } : undefined;
  const cursor = parseCursor(said);
  return cursor === undefined ? undefined : { at: 'cursor', cursor };
}

/** Where a reader of the latest event of each key begins: a node takes no time for it, and not the end. */
export function latestFrom(from: string): string {
  return parseFrom(from, 0)?.at === 'cursor' ? from : 'start';
}

/** `-5m`, `2024-03-04`, `2024-03-04T12:00:00Z`, or seconds or milliseconds since 1970. */
export function moment(text: string, now: number): number | undefined {
  const ago = /^-(\d{1,9})([smhdw])$/.exec(text);
  if (ago !== null) return now - Number(ago[1]) * (UNITS[ago[2] ?? ''] ?? 0);
  if (/^\d{9,14}$/.test(text)) return Number(text) * (Number(text) < MILLISECONDS ? 1000 : 1);
  if (!/^\d{4}-/.test(text)) return undefined;
  const date = BARE.test(text) ? `${text.length === 10 ? `${text}T00:00` : text.replace(' ', 'T')}Z` : text;
  const ms = Date.parse(date);
  return Number.isNaN(ms) ? undefined : ms;
}

/** Cursors are long, and begin with a small number, which is an A. */
function parseCursor(text: string): Uint8Array | undefined {
  if (!/^A[\w-]{20,}$/.test(text)) return undefined;
  try {
    return base64Decode(text);
  } catch {
    return undefined;
  }
}

/** As `meridian consume --print-cursor` prints it. */
export function cursorText(cursor: Uint8Array): string {
  return base64Encode(cursor, 'url');
}
