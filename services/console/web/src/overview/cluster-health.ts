// Summarises the cluster's health in one line.

import { isUnreachable } from '../cluster/data-at-risk';
import { isFullSoon } from '../cluster/disk';
import { nodeState } from '../cluster/node-state';
import { linkState } from '../cluster/replication-lag';
import {
  type GetWorldResponse,
  type WorldLink,
  WorldLink_State,
  type WorldRegion,
} from '../gen/meridian/v1/cluster_pb';
import { pluralise } from '../text/format';
import type { Tone } from '../ui/status-badge';

/**
 * Lists the most severe problems first. `missing` names the regions that missed events. The regions in `joining` may
 * not have started yet, and nothing depends on them, so they do not count as problems.
 */
export function clusterHealth(
  cluster: GetWorldResponse,
  missing: readonly string[] = [],
  joining: readonly string[] = [],
): { tone: Tone; text: string } {
  const overview = {
    regions: cluster.regions.filter(({ name }) => !joining.includes(name)),
    links: cluster.links.filter(
      ({ origin, region }) => !joining.includes(origin) && !joining.includes(region),
    ),
  };
  const unreachable = overview.regions.filter(isUnreachable);
  const silentNames = new Set(unreachable.map(({ name }) => name));
  const full = overview.regions.flatMap((region) => region.nodes).filter(({ usage }) => isFullSoon(usage));
  const dead = overview.regions.flatMap((region) => region.nodes).filter((row) => isDead(row.node));
  const links = (tone: Tone) => overview.links.filter((link) => linkState(link, silentNames).tone === tone);
  // A region that this node cannot reach may still be replicating with other regions.
  const stopped = unreachable.filter(
    (region) => !overview.links.some((link) => connects(link, region) && isReplicating(link)),
  );
  const broken = links('bad').filter((link) => !stopped.some((region) => connects(link, region)));
  const problems = [
    unreachable.length > 0 && `${names(unreachable)} ${unreachable.length === 1 ? 'is' : 'are'} unreachable`,
    stopped.length > 0 && `replication to and from ${names(stopped)} has stopped`,
    dead.length > 0 && `${pluralise(dead.length, 'node')} dead`,
    ...cluster.witnesses.map(({ region, live }) => live === false && `witness ${region} is unreachable`),
    full.length > 0 && `${pluralise(full.length, 'disk')} will be full within a day`,
    missing.length > 0 && `${missing.join(', ')} ${missing.length === 1 ? 'has' : 'have'} missed events`,
    broken.length > 0 &&
      `${pluralise(broken.length, stopped.length > 0 ? 'other link' : 'link')} not replicating`,
  ].filter((fault) => fault !== false);
  if (problems.length > 0) return { tone: 'bad', text: problems.join(', ') };
  if (joining.length > 0)
    return { tone: 'busy', text: `${joining.join(', ')} ${joining.length === 1 ? 'is' : 'are'} joining` };
  const busy = links('busy').length + links('unknown').length;
  if (busy > 0)
    return { tone: 'busy', text: `${pluralise(busy, 'link', 'links')} catching up or connecting` };
  const controlled = ['paused', 'throttled'].flatMap((word) => {
    const count = links('quiet').filter((link) => linkState(link).word === word).length;
    return count === 0 ? [] : [`${pluralise(count, 'link')} ${word}`];
  });
  const healthy = `${pluralise(overview.regions.length, 'region')} healthy`;
  return { tone: 'good', text: [healthy, ...controlled].join(', ') };
}

function connects(link: WorldLink, { name }: WorldRegion): boolean {
  return link.origin === name || link.region === name;
}

function isReplicating({ state }: WorldLink): boolean {
  return state === WorldLink_State.LIVE || state === WorldLink_State.CATCHING_UP;
}

function isDead(node: WorldRegion['nodes'][number]['node']): boolean {
  return node !== undefined && nodeState(node) === 'dead';
}

function names(regions: readonly WorldRegion[]): string {
  return regions.map((region) => region.name).join(', ');
}
