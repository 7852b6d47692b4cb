// The badge that summarises a region's health.

import type { WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { StatusBadge } from '../ui/status-badge';
import { isUnreachable } from './data-at-risk';
import { countDownNodes } from './node-state';

export function RegionBadge({ region }: { region: WorldRegion }) {
  if (isUnreachable(region)) {
    return (
      <StatusBadge tone="bad" title={region.unreachable}>
        Unreachable
      </StatusBadge>
    );
  }
  const down = countDownNodes(region.nodes);
  if (down === 0) return <StatusBadge tone="good">Healthy</StatusBadge>;
  return (
    <StatusBadge tone="bad" title={`Nodes down: ${down} of ${region.nodes.length}`}>
      Degraded
    </StatusBadge>
  );
}
