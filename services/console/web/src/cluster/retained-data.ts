// Reads from a node's metrics how much it retains for lagging regions, and how many events its region missed.

import { parseMetrics } from '../node/metrics';
import { formatBytes } from '../text/format';

export interface RetainedData {
  /** Bytes past their retention that other regions have not read. `undefined` if not reported. */
  bytes: number | undefined;
  /** The maximum bytes retained. Beyond it, the oldest events are deleted unread. */
  limit: number | undefined;
  /** The number of events that consumers in the node's region will never receive. */
  missed: number;
}

/** The same threshold as the MeridianHoldsTooMuch alert. */
const NEAR_LIMIT_FRACTION = 0.8;

export function parseRetainedData(text: string): RetainedData {
  const values = new Map(parseMetrics(text).map(({ name, value }) => [name, Number(value)]));
  return {
    bytes: values.get('meridian_held_bytes'),
    limit: values.get('meridian_held_limit_bytes'),
    missed: values.get('meridian_gap_events') ?? 0,
  };
}

/** Returns the retained bytes as a fraction of the limit. */
export function retainedFraction({ bytes: size = 0, limit = 0 }: RetainedData): number {
  return size === 0 ? 0 : limit === 0 ? 1 : size / limit;
}

export function isNearLimit(held: RetainedData): boolean {
  return retainedFraction(held) > NEAR_LIMIT_FRACTION;
}

/** `8.2 GiB of 10.0 GiB limit`. */
export function formatRetained({ bytes: size = 0, limit }: RetainedData): string {
  return limit === undefined ? formatBytes(size) : `${formatBytes(size)} of ${formatBytes(limit)} limit`;
}
