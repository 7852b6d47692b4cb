// Computes a stream's publish rate from successive samples of its lane sizes.

import type { ListLanesResponse } from '../gen/meridian/v1/cluster_pb';

export interface Size {
  events: bigint;
  bytes: bigint;
}

/** The stream's size per origin region at one time. */
export interface SizeSample {
  atMs: number;
  sizes: ReadonlyMap<string, Size>;
}

export function sampleSizes(lanes: ListLanesResponse['lanes'], atMs: number): SizeSample {
  const sizes = new Map<string, Size>();
  for (const { originRegion, start, end, bytes } of lanes) {
    const { events, bytes: before } = sizes.get(originRegion) ?? { events: 0n, bytes: 0n };
    sizes.set(originRegion, { events: events + end - start, bytes: before + bytes });
  }
  return { atMs, sizes };
}

/** Returns a region's events and bytes per second between two samples, if known. */
export function rate(
  before: SizeSample | undefined,
  now: SizeSample | undefined,
  region: string,
): { events: number; bytes: number } | undefined {
  const [then, size] = [before?.sizes.get(region), now?.sizes.get(region)];
  const ms = (now?.atMs ?? 0) - (before?.atMs ?? 0);
  if (before === undefined || size === undefined || ms <= 0) return undefined;
  const perSecond = (grown: bigint) => Math.max(0, (Number(grown) * 1000) / ms);
  return {
    events: perSecond(size.events - (then?.events ?? 0n)),
    bytes: perSecond(size.bytes - (then?.bytes ?? 0n)),
  };
}

/** Returns the events per second between consecutive samples, oldest first. */
export function rates(looks: readonly SizeSample[], region: string): (number | undefined)[] {
  return looks.slice(1).map((now, index) => rate(looks[index], now, region)?.events);
}
