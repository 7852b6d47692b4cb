// The usage meters and the formatting of their counts.

import { formatBytes, formatCount } from '../text/format';
import { groupDigits } from './decimal';

export const METERS = [
  'ingress',
  'egress',
  'transfer',
  'storage',
  'tiered_storage',
  'streams',
  'requests',
] as const;

export type Meter = (typeof METERS)[number];

const UNITS: Readonly<Record<string, string>> = {
  ingress: 'bytes',
  egress: 'bytes',
  transfer: 'bytes',
  storage: 'byte-seconds',
  tiered_storage: 'byte-seconds',
  streams: 'stream-seconds',
  requests: 'requests',
};
const HOUR = 3600n;

/** Parses a count from a node. A missing or invalid count is 0. */
export function parseCount(text: string | undefined): bigint {
  return text !== undefined && /^-?\d+$/.test(text) ? BigInt(text) : 0n;
}

/** Formats a rounded count with its unit: `1.5 GiB`, `2.0 MiB-hours`, `12 byte-hours`. */
export function formatQuantity(meter: string, counted: bigint): string {
  if (counted < 0n) return `-${formatQuantity(meter, -counted)}`;
  if (UNITS[meter] === 'byte-seconds')
    return `${formatBytes((counted + HOUR - 1n) / HOUR).replace(/ B$/, ' byte')}-hours`;
  if (meter !== 'streams') return UNITS[meter] === 'bytes' ? formatBytes(counted) : formatCount(counted);
  const tenths = (counted * 10n + HOUR / 2n) / HOUR;
  return `${tenths === 0n && counted > 0n ? '<0.1' : `${formatCount(tenths / 10n)}.${tenths % 10n}`} stream-hours`;
}

/** Formats a count without rounding: `1,536 bytes`. */
export function formatExactCount(meter: string, counted: string): string {
  return `${groupDigits(counted)} ${UNITS[meter] ?? ''}`.trim();
}

/** Returns a meter's display name. An unknown meter is shown as it is. */
export function meterLabel(meter: string): string {
  if (meter === 'transfer') return 'Cross-region transfer';
  return Object.hasOwn(UNITS, meter) ? capitalise(meter.replace('_', ' ')) : meter;
}

/** `ingress` → `Ingress`. */
export function capitalise(word: string): string {
  return word.charAt(0).toUpperCase() + word.slice(1);
}
