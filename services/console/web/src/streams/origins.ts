// Resolves origin region IDs to display names.

import { useMemo } from 'react';
import { useTopology } from '../cluster/use-topology';
import type { Region } from '../gen/meridian/v1/cluster_pb';
import { type ItemOrigin, writerName } from './events/item';

export interface Origins {
  nameOf: (region: number) => string;
  /** Returns `us`, or `us@1` for an incarnation from before a restore. */
  writer: (place: Pick<ItemOrigin, 'region' | 'incarnation'>) => string;
}

export function origins(regions: readonly Region[]): Origins {
  const byId = new Map(regions.map((region) => [region.id, region.name]));
  const now = new Map(regions.map((region) => [region.name, region.incarnation]));
  return {
    // A region that joined after the topology was loaded has no name yet.
    nameOf: (region) => byId.get(region) ?? `r${region}`,
    writer: ({ region, incarnation }) => writerName(region, incarnation, now.get(region) ?? incarnation),
  };
}

/** Returns `undefined` until the topology has loaded. */
export function useOrigins(): Origins | undefined {
  const { data } = useTopology();
  return useMemo(
    () => (data === undefined ? undefined : origins([...data.regions, ...data.removedRegions])),
    [data],
  );
}
