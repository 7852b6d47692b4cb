// Formats disk usage and forecasts of when a disk will be full.

import type { NodeUsage } from '../gen/meridian/v1/cluster_pb';
import { formatDuration } from '../text/format';
import { formatLocalDate } from '../text/timestamps';

/** A disk that fills within this time needs attention today. */
const FULL_SOON_MS = 24n * 3_600_000n;
/** Forecasts beyond a year are too unreliable to show. */
const YEAR_MS = 365n * FULL_SOON_MS;

export function isFullSoon(usage: NodeUsage | undefined): boolean {
  return usage?.fullInMs !== undefined && usage.fullInMs < FULL_SOON_MS;
}

/** Returns the used fraction of the disk, if known. */
export function usedFraction(usage: NodeUsage | undefined): number | undefined {
  return usage === undefined || usage.diskBytes === 0n
    ? undefined
    : 1 - Number(usage.diskFreeBytes) / Number(usage.diskBytes);
}

/**
 * Returns `in 5 h 20 min` or `on 2027-01-03`, or `undefined` if unknown or over a year away. `nowMs` is the
 * reporting node's clock.
 */
export function formatDiskFull(usage: NodeUsage | undefined, nowMs: number): string | undefined {
  const ms = usage?.fullInMs;
  if (ms === undefined || ms > YEAR_MS) return undefined;
  return isFullSoon(usage) ? `in ${formatDuration(ms)}` : `on ${formatLocalDate(nowMs + Number(ms))}`;
}

/** Returns the node whose disk fills first, or `undefined` if none fills within a year. */
export function firstToFill<Row extends { usage?: NodeUsage | undefined }>(
  nodes: readonly Row[],
): Row | undefined {
  const at = ({ usage }: Row) => usage?.fullInMs ?? YEAR_MS + 1n;
  const [first] = nodes.filter((row) => at(row) <= YEAR_MS).sort((a, b) => Number(at(a) - at(b)));
  return first;
}
