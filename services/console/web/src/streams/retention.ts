// Parses and formats a stream's retention limits, and builds the equivalent CLI arguments.

import type { StreamSettings } from '../gen/meridian/v1/streams_pb';
import { formatBytes, formatDuration } from '../text/format';

/** A missing value means no limit. */
export type Retention = Pick<StreamSettings, 'retentionMs' | 'retentionBytes'>;

/** The value with which a region override removes a limit. */
const UNLIMITED = 2n ** 64n - 1n;
/** The word for no limit in an override field. The CLI's words, `forever` and `all`, are also accepted. */
const NO_LIMIT = 'unlimited';
const FOREVER = 'forever';
const ALL = 'all';

const DURATION_UNITS = { d: 86_400_000n, h: 3_600_000n, m: 60_000n, s: 1000n, ms: 1n };
const SIZE_UNITS = { TiB: 1n << 40n, GiB: 1n << 30n, MiB: 1n << 20n, KiB: 1n << 10n, B: 1n };

/**
 * Returns an error message if the retention time is invalid. Empty input is valid, and so is `unlimited` in an
 * override.
 */
export function ageError(text: string, isOverride = false): string | undefined {
  if (isOverride && isNoLimit(text, FOREVER)) return undefined;
  const ms = parseWithUnit(text, DURATION_UNITS);
  return ms === undefined && text.trim() !== '' ? 'Enter a duration such as 7d, 36h or 90m.' : undefined;
}

/** Returns an error message if the retention size is invalid. An override also accepts `unlimited`. */
export function sizeError(text: string, isOverride = false): string | undefined {
  if (isOverride && isNoLimit(text, ALL)) return undefined;
  const size = parseWithUnit(text, SIZE_UNITS);
  return size === undefined && text.trim() !== '' ? 'Enter a size such as 10GiB or 500MiB.' : undefined;
}

function isNoLimit(text: string, cliWord: string): boolean {
  return [NO_LIMIT, cliWord].includes(text.trim());
}

/** Converts the result of `ageText` or `sizeText` for an override field. */
export function overrideText(text: string): string {
  return text === FOREVER || text === ALL ? NO_LIMIT : text;
}

/** Parses a duration such as `90m` into milliseconds. `undefined` if invalid. */
export function parseDuration(text: string): bigint | undefined {
  return parseWithUnit(text, DURATION_UNITS);
}

/** Parses a size such as `10GiB` into bytes. `undefined` if invalid. */
export function parseSize(text: string): bigint | undefined {
  return parseWithUnit(text, SIZE_UNITS);
}

/** Parses a retention time and size that have already been validated. */
export function parseRetention(age: string, size: string): Retention {
  const ms = isNoLimit(age, FOREVER) ? UNLIMITED : parseWithUnit(age, DURATION_UNITS);
  const max = isNoLimit(size, ALL) ? UNLIMITED : parseWithUnit(size, SIZE_UNITS);
  return {
    ...(ms !== undefined && { retentionMs: ms }),
    ...(max !== undefined && { retentionBytes: max }),
  };
}

/** Formats a duration for an input field. `undefined` becomes an empty string. */
export function ageText(ms: bigint | undefined): string {
  return ms === UNLIMITED ? FOREVER : formatWithUnit(ms, DURATION_UNITS);
}

export function sizeText(size: bigint | undefined): string {
  return size === UNLIMITED ? ALL : formatWithUnit(size, SIZE_UNITS);
}

/** Returns the CLI arguments that change `before` into `after`. */
export function retentionArgs(before: Retention, after: Retention): string[] {
  const age =
    after.retentionMs === before.retentionMs ? [] : ['--retention', ageText(after.retentionMs) || FOREVER];
  const size =
    after.retentionBytes === before.retentionBytes
      ? []
      : ['--retention-bytes', sizeText(after.retentionBytes) || ALL];
  return [...age, ...size];
}

/** For example `7 d, up to 10.0 GiB per lane`. For an override, includes only the limits that it sets. */
export function formatRetention({ retentionMs, retentionBytes }: Retention, isOverride = false): string {
  const age =
    retentionMs === undefined || retentionMs === UNLIMITED ? 'no time limit' : formatDuration(retentionMs);
  const size =
    retentionBytes === undefined || retentionBytes === UNLIMITED
      ? 'no size limit'
      : `up to ${formatBytes(retentionBytes)} per lane`;
  const description = [
    ...(isOverride && retentionMs === undefined ? [] : [age]),
    ...(retentionBytes === undefined ? [] : [size]),
  ];
  return description.join(', ');
}

function parseWithUnit(text: string, units: Readonly<Record<string, bigint>>): bigint | undefined {
  const [, number = '', unit = ''] = /^\s*(\d+)\s*([A-Za-z]+)\s*$/.exec(text) ?? [];
  const size = Object.hasOwn(units, unit) ? units[unit] : undefined;
  const value = number === '' || size === undefined ? undefined : BigInt(number) * size;
  // Larger values do not fit in the API's 64-bit fields.
  return value !== undefined && value < UNLIMITED ? value : undefined;
}

/** Uses the largest unit that represents the value exactly. */
function formatWithUnit(value: bigint | undefined, units: Readonly<Record<string, bigint>>): string {
  if (value === undefined) return '';
  const [unit = '', size = 1n] = Object.entries(units).find(([, entry]) => value % entry === 0n) ?? [];
  return `${value / size}${unit}`;
}
