// Describes the regions that are joining the cluster.

import { RegionState } from '../gen/meridian/v1/cluster_pb';
import type { RegionStatus } from '../gen/meridian/v1/topology_pb';
import { formatBytes, formatDuration } from '../text/format';

/** Returns a description of each joining region's progress, by region name. */
export function joinProgress(regions: readonly RegionStatus[]): ReadonlyMap<string, string> {
  return new Map(
    regions.flatMap(({ region, waitingFor, backlog, caughtUpInMs }) => {
      if (region?.state !== RegionState.JOINING) return [];
      const sentences = [
        `Region ${region.name} is joining. Waiting for ${waitingFor.replace(/`(.*?)`/g, '“$1”')}.`,
        backlog !== undefined && backlog.bytes > 0n && `${formatBytes(backlog.bytes)} left to copy.`,
        caughtUpInMs !== undefined && `Estimated time left: ${formatDuration(caughtUpInMs)}.`,
      ];
      return [[region.name, sentences.filter((sentence) => sentence !== false).join(' ')] as const];
    }),
  );
}
