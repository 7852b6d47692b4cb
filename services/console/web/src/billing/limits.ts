// Parses and formats quota limits, and builds the equivalent CLI arguments.

import type { QuotaStanding } from '../gen/meridian/v1/billing_pb';
import { parseSize, sizeText } from '../streams/retention';
import { formatBytes, formatCount } from '../text/format';

/** `name` is how a node reports a reached limit, and `flag` is its CLI option. */
export const LIMITS = [
  {
    field: 'ingressBytesPerSecond',
    name: 'ingress_bytes_per_second',
    flag: 'ingress',
    hint: 'Per second, per region.',
  },
  {
    field: 'egressBytesPerSecond',
    name: 'egress_bytes_per_second',
    flag: 'egress',
    hint: 'Per second, per region.',
  },
  {
    field: 'requestsPerSecond',
    name: 'requests_per_second',
    flag: 'requests',
    hint: 'Per second, per region.',
  },
  { field: 'connections', name: 'connections', flag: 'connections', hint: 'Per region.' },
  { field: 'streams', name: 'streams', flag: 'streams', hint: 'Across the cluster.' },
  { field: 'partitions', name: 'partitions', flag: 'partitions', hint: 'Across the cluster.' },
  { field: 'storedBytes', name: 'stored_bytes', flag: 'stored', hint: 'Per region.' },
  {
    field: 'mirroredBytes',
    name: 'mirrored_bytes',
    flag: 'mirrored',
    hint: 'Per month, across all regions.',
  },
] as const;

export type Limit = (typeof LIMITS)[number];
export type Limits = Partial<Record<Limit['field'], bigint | undefined>>;

export const isSize = ({ name }: Limit) => name.includes('bytes');
export const isRate = ({ name }: Limit) => name.endsWith('per_second');
/** Principal names always contain a colon, and tenant names never do. */
export const isPrincipal = (holder: string) => holder.includes(':');

export function limitsFor(holder: string): readonly Limit[] {
  return isPrincipal(holder) ? LIMITS.slice(0, 4) : LIMITS;
}

export function holderField(holder: string): { tenant: string } | { principal: string } {
  return isPrincipal(holder) ? { principal: holder } : { tenant: holder };
}

export function holderArgs(holder: string): string[] {
  return [isPrincipal(holder) ? '--principal' : '--tenant', holder];
}

export function formatLimit(limit: Limit, value: bigint): string {
  return `${isSize(limit) ? formatBytes(value) : formatCount(value)}${isRate(limit) ? '/s' : ''}`;
}

/** Formats a limit for an input field. No limit is an empty string. */
export function limitText(limit: Limit, value: bigint | undefined): string {
  return isSize(limit) && value !== 0n ? sizeText(value) : String(value ?? '');
}

/** Returns the limit, `undefined` for no limit, or an error message. */
export function parseLimit(limit: Limit, inputText: string): bigint | undefined | string {
  const text = inputText.trim();
  if (text === '') return undefined;
  if (/^\d+$/.test(text) && BigInt(text) < 2n ** 64n) return BigInt(text);
  return isSize(limit)
    ? (parseSize(text) ?? 'Enter a size such as 10GiB or 500MiB.')
    : 'Enter a whole number.';
}

/** Returns the CLI arguments that change `before` into `after`. */
export function limitArgs(before: Limits, after: Limits): string[] {
  return LIMITS.filter(({ field }) => before[field] !== after[field]).flatMap((limit) => [
    `--${limit.flag}`,
    limitText(limit, after[limit.field]) || 'none',
  ]);
}

/** One limit of a tenant or principal. */
export interface LimitRow {
  holder: string;
  limit: Limit;
  /** All limits of the same holder. */
  quota: Limits;
  max: bigint;
  /** Current usage, if known. */
  used: bigint | undefined;
  isReached: boolean;
}

export function limitRows({ quota, used, reached }: QuotaStanding): LimitRow[] {
  if (quota === undefined) return [];
  const holder = quota.tenant || quota.principal;
  return LIMITS.flatMap((limit) => {
    const max = quota[limit.field];
    return max === undefined
      ? []
      : { holder, limit, quota, max, used: used?.[limit.field], isReached: reached.includes(limit.name) };
  });
}
