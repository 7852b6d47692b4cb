// Summarises the cluster's health in one line.

import { isUnreachable } from '../cluster/data-at-risk';
import { isFullSoon } from '../cluster/disk';
import { nodeState } from '../cluster/node-state';
import { linkState } from '../cluster/replication-lag';
import type { GetWorldResponse, WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { pluralise } from '../text/format';
import type { Tone } from '../ui/status-badge';

/** Lists the most severe problems first. `missing` names the regions that missed events. */
export function clusterHealth(
  overview: GetWorldResponse,
  missing: readonly string[] = [],
): { tone: Tone; text: string } {
  const unreachable = overview.regions.filter(isUnreachable);
  const silentNames = new Set(unreachable.map(({ name }) => name));
  const full = overview.regions.flatMap((region) => region.nodes).filter(({ usage }) => isFullSoon(usage));
  const dead = overview.regions.flatMap((region) => region.nodes).filter((row) => isDead(row.node));
  const links = (tone: Tone) => overview.links.filter((link) => linkState(link, silentNames).tone === tone);
  const problems = [
    unreachable.length > 0 && `${names(unreachable)} ${unreachable.length === 1 ? 'is' : 'are'} unreachable`,
    dead.length > 0 && `${pluralise(dead.length, 'node')} dead`,
    full.length > 0 && `${pluralise(full.length, 'disk')} will be full within a day`,
    missing.length > 0 && `${missing.join(', ')} ${missing.length === 1 ? 'has' : 'have'} missed events`,
    links('bad').length > 0 && `${pluralise(links('bad').length, 'link', 'links')} not replicating`,
  ].filter((fault) => fault !== false);
  if (problems.length > 0) return { tone: 'bad', text: problems.join(', ') };
  const busy = links('busy').length + links('unknown').length;
  if (busy > 0)
    return { tone: 'busy', text: `${pluralise(busy, 'link', 'links')} catching up or connecting` };
  return { tone: 'good', text: `${pluralise(overview.regions.length, 'region')} healthy` };
}

function isDead(node: WorldRegion['nodes'][number]['node']): boolean {
  return node !== undefined && nodeState(node) === 'dead';
}

function names(regions: readonly WorldRegion[]): string {
  return regions.map((region) => region.name).join(', ');
}
