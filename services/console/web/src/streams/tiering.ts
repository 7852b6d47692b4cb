// The local retention of a tiered stream, which is stored as stream labels, and the state of each region's tier.

import type { RegionTier } from '../gen/meridian/v1/streams_pb';
import { pluralise } from '../text/format';
import { ageText, formatRetention, parseDuration, parseSize, sizeText } from './retention';
import type { Labels } from './settings';

/** The value with which only the total retention applies. */
const UNLIMITED = 2n ** 63n - 1n;

export const LOCAL_LIMITS = [
  {
    key: 'meridian.local-retention-ms',
    name: 'Local retention time',
    hint: 'Makes the stream tiered: older events stay only in the region’s bucket. For example 1d.',
    error: 'Enter a duration such as 1d, 6h or 90m.',
    parse: parseDuration,
    format: ageText,
  },
  {
    key: 'meridian.local-retention-bytes',
    name: 'Local retention size',
    hint: 'Makes the stream tiered: the disks keep this much of each lane. For example 1GiB.',
    error: 'Enter a size such as 1GiB or 500MiB.',
    parse: parseSize,
    format: sizeText,
  },
] as const;
export type LocalLimit = (typeof LOCAL_LIMITS)[number];

function parseLabel(label = ''): bigint | undefined {
  return /^\+?\d+$/.test(label) && BigInt(label) <= UNLIMITED ? BigInt(label) : undefined;
}

export function isLimitValid(label = ''): boolean {
  return label === '' || parseLabel(label) !== undefined;
}

/** Converts a field's text to its label. A number without a unit gives an invalid label. */
export function limitLabel({ parse }: LocalLimit, input: string): string {
  const text = input.trim();
  return text === '' ? '' : String(text === 'unlimited' ? UNLIMITED : (parse(text) ?? `${text}?`));
}

/** Converts a label to its field's text. */
export function limitText({ format }: LocalLimit, label: string): string {
  const value = parseLabel(label);
  if (value === undefined) return label;
  return value === UNLIMITED ? 'unlimited' : format(value);
}

export function isLocalRetentionValid(labels: Labels): boolean {
  return LOCAL_LIMITS.every(({ key }) => isLimitValid(labels[key]));
}

export function describeLocalRetention(labels: Labels): string {
  const limits = LOCAL_LIMITS.map(({ key }) => parseLabel(labels[key]));
  if (limits.every((limit) => limit === undefined)) return 'none: new events are not uploaded';
  const [retentionMs, retentionBytes] = limits.map((limit) => (limit === UNLIMITED ? undefined : limit));
  return formatRetention({ retentionMs, retentionBytes }, true) || 'same as the total retention';
}

export function describeTier({ hasBucket, isErasing, fill }: RegionTier, isEnabled: boolean): string {
  if (isErasing) return 'Erasing';
  if (!hasBucket) return 'No bucket: all events stay on the disks';
  if (fill !== undefined && fill.finishedAtMs === undefined)
    return fill.error === '' ? 'Filling gaps' : `Cannot fill gaps: ${fill.error}`;
  const state = isEnabled ? 'On' : 'Off';
  return fill?.missingOffsets
    ? `${state}; the last fill found no source for ${pluralise(fill.missingOffsets, 'offset')}`
    : state;
}
