// What is counted, and how people read it.

import { bytes, count } from '../text/human';
import { grouped } from './decimal';

export const METERS = ['ingress', 'egress', 'transfer', 'storage', 'streams', 'requests'] as const;

export type Meter = (typeof METERS)[number];

const UNITS: Readonly<Record<string, string>> = {
  ingress: 'bytes',
  egress: 'bytes',
  transfer: 'bytes',
  storage: 'byte-seconds',
  streams: 'stream-seconds',
  requests: 'requests',
};
const HOUR = 3600n;

/** A count as a node gives it. Absent: 0. */
export function countOf(text: string | undefined): bigint {
  return text !== undefined && /^-?\d+$/.test(text) ? BigInt(text) : 0n;
}

/** Rounded, as the commands have it: `1.5 GiB`, `2.0 MiB-hours`. */
export function quantity(meter: string, counted: bigint): string {
  if (counted < 0n) return `-${quantity(meter, -counted)}`;
  if (meter === 'storage') return `${bytes((counted + HOUR - 1n) / HOUR)}-hours`;
  if (meter !== 'streams') return UNITS[meter] === 'bytes' ? bytes(counted) : count(counted);
  const tenths = (counted * 10n + HOUR / 2n) / HOUR;
  return `${tenths === 0n && counted > 0n ? '<0.1' : `${count(tenths / 10n)}.${tenths % 10n}`} stream-hours`;
}

/** To the last one: `1,536 bytes`. */
export function exactly(meter: string, counted: string): string {
  return `${grouped(counted)} ${UNITS[meter] ?? ''}`.trim();
}

/** `ingress` → `Ingress`. */
export function heading(word: string): string {
  return word.charAt(0).toUpperCase() + word.slice(1);
}
