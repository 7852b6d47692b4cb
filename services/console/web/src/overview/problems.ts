// Derives the cluster's current problems from its status, and names the runbook entry of each.

import { isUnreachable, regionDataAtRisk } from '../cluster/data-at-risk';
import { isFullSoon } from '../cluster/disk';
import { linkKey } from '../cluster/history';
import { atSentenceStart, type NodeNames } from '../cluster/node-names';
import { NODE_TONES, nodeState } from '../cluster/node-state';
import { formatReplicationLag, linkState, replicationLag } from '../cluster/replication-lag';
import { formatRetained, isNearLimit, type RetainedData } from '../cluster/retained-data';
import {
  type GetWorldResponse,
  type WorldLink,
  WorldLink_State,
  type WorldRegion,
} from '../gen/meridian/v1/cluster_pb';
import { StalledTransaction_State } from '../gen/meridian/v1/common_pb';
import type { ListGroupStatsResponse } from '../gen/meridian/v1/stats_pb';
import { stallReason } from '../groups/health';
import { escapeInvisible } from '../streams/events/text';
import { formatBytes, formatDuration, pluralise } from '../text/format';
import type { Tone } from '../ui/status-badge';

/** The same threshold as the MeridianFallsBehind alert. */
const MAX_LAG_MS = 60_000n;
/** The tones of problems, most severe first. `quiet` is a state that an operator chose. */
const SEVERITIES = ['bad', 'busy', 'quiet'] as const;

/** The page that shows the details of a problem. */
export type ProblemTarget =
  { region: string } | { link: string } | { gapsOf: string } | { health: 'stalled' };

export interface Problem {
  tone: (typeof SEVERITIES)[number];
  /** Names the object and the fault. It is unique, and does not change while the problem lasts. */
  title: string;
  detail: string;
  /** The heading of the entry in docs/operate/runbook.md. */
  alert: string;
  target?: ProblemTarget;
}

export interface ProblemInputs {
  cluster: GetWorldResponse;
  /** The metrics of one node in each region, by region name. */
  retained: ReadonlyMap<string, RetainedData>;
  /** Joining regions may not have started yet, and nothing depends on them, so they have no problems. */
  joining: readonly string[];
  nameOf: NodeNames;
  /** The current tenant's stalled groups and queues, with the most lag first. */
  stalled?: ListGroupStatsResponse | undefined;
}

/** Lists the most severe problems first. */
export function findProblems({ cluster, retained, joining, nameOf, stalled }: ProblemInputs): Problem[] {
  const regions = cluster.regions.filter(({ name }) => !joining.includes(name));
  const links = cluster.links.filter((link) => !joining.some((name) => connects(link, name)));
  const unreachable = regions.filter(isUnreachable);
  const reachable = regions.filter((region) => !isUnreachable(region));
  // A region that this node cannot reach may still be replicating with other regions.
  const stopped = unreachable
    .map(({ name }) => name)
    .filter((name) => !links.some((link) => connects(link, name) && isReplicating(link)));
  const unreachableNames = new Set(unreachable.map(({ name }) => name));
  const problems = [
    ...unreachable.map((region) => unreachableRegion(region, stopped.includes(region.name))),
    // With one region, no event is ever mirrored.
    ...(regions.length > 1 ? reachable.flatMap(riskProblems) : []),
    ...reachable.flatMap((region) => nodeProblems(region, nameOf)),
    ...cluster.witnesses.filter(({ live }) => live === false).map(({ region }) => unreachableWitness(region)),
    ...[...retained].flatMap(([region, data]) => retentionProblems(region, data)),
    ...links
      .filter((link) => !stopped.some((name) => connects(link, name)))
      .flatMap((link) => linkProblems(link, unreachableNames)),
    ...links.flatMap(transactionProblems),
    ...(stalled === undefined ? [] : consumerProblems(stalled)),
  ];
  return problems.sort((a, b) => SEVERITIES.indexOf(a.tone) - SEVERITIES.indexOf(b.tone));
}

/** Summarises the cluster's health in a few words. */
export function clusterHealth(
  { cluster, joining }: Pick<ProblemInputs, 'cluster' | 'joining'>,
  problems: readonly Problem[],
): { tone: Tone; text: string } {
  const faults = problems.filter(({ tone }) => tone !== 'quiet');
  if (faults[0] !== undefined) return { tone: faults[0].tone, text: pluralise(faults.length, 'problem') };
  if (joining.length > 0)
    return { tone: 'busy', text: `${joining.join(', ')} ${joining.length === 1 ? 'is' : 'are'} joining` };
  const states = cluster.links.map((link) => linkState(link));
  const busy = states.filter(({ tone }) => tone === 'busy' || tone === 'unknown').length;
  if (busy > 0) return { tone: 'busy', text: `${pluralise(busy, 'link')} catching up or connecting` };
  const controlled = ['paused', 'throttled'].flatMap((word) => {
    const count = states.filter((state) => state.word === word).length;
    return count === 0 ? [] : [`${pluralise(count, 'link')} ${word}`];
  });
  const healthy = `${pluralise(cluster.regions.length, 'region')} healthy`;
  return { tone: 'good', text: [healthy, ...controlled].join(', ') };
}

function unreachableRegion({ name, ageMs }: WorldRegion, hasStopped: boolean): Problem {
  const age =
    ageMs === undefined ? 'It has not reported yet.' : `It last reported ${formatDuration(ageMs)} ago.`;
  const replication = hasStopped
    ? 'Replication to and from it has stopped.'
    : 'It still replicates with other regions.';
  return {
    tone: 'bad',
    title: `Region ${name} is unreachable`,
    detail: `${age} ${replication}`,
    alert: 'MeridianRegionOutOfReach',
    target: { region: name },
  };
}

function unreachableWitness(name: string): Problem {
  return {
    tone: 'bad',
    title: `Witness ${name} is unreachable`,
    detail: 'It cannot vote on catalog changes.',
    alert: 'MeridianNodeDown',
  };
}

function riskProblems(region: WorldRegion): Problem[] {
  const { tone, summary, details } = regionDataAtRisk(region);
  const target = { region: region.name };
  if (tone === 'bad') {
    const title = `Region ${region.name} has events that no other region has mirrored`;
    return [{ tone, title, detail: `${summary}, ${details}.`, alert: 'MeridianWouldLose', target }];
  }
  const unknownShards = region.atRisk?.unknownShards ?? 0;
  if (unknownShards === 0) return [];
  const title = `The data at risk in ${region.name} is not fully known`;
  const detail = `No data for ${pluralise(unknownShards, 'shard')}.`;
  return [{ tone: 'busy', title, detail, alert: 'MeridianLossUnknown', target }];
}

function nodeProblems({ name: region, nodes }: WorldRegion, nameOf: NodeNames): Problem[] {
  return nodes.flatMap(({ node, usage }) => {
    if (node === undefined) return [];
    const problems: Problem[] = [];
    const add = (title: string, detail: string, alert: string) =>
      problems.push({ tone: 'bad', title, detail, alert, target: { region } });
    const name = nameOf(node.id);
    const state = nodeState(node);
    if (NODE_TONES[state] === 'bad')
      add(`${atSentenceStart(name)} is ${state}`, `Region ${region} is degraded.`, 'MeridianNodeDown');
    for (const { address, why } of node.unreached)
      add(`${atSentenceStart(name)} is unreachable at ${address}`, why, 'MeridianAddressUnreached');
    if (usage !== undefined && isFullSoon(usage)) {
      const detail = `${formatBytes(usage.diskFreeBytes)} free, full in ${formatDuration(usage.fullInMs ?? 0n)}.`;
      add(`The disk of ${name} will be full within a day`, detail, 'MeridianDiskFills');
    }
    return problems;
  });
}

function retentionProblems(region: string, retained: RetainedData): Problem[] {
  const problems: Problem[] = [];
  if (retained.missed > 0) {
    problems.push({
      tone: 'bad',
      title: `Region ${region} has missed events`,
      detail: `Its consumers will not receive ${pluralise(retained.missed, 'event')}.`,
      alert: 'MeridianEventsMissed',
      target: { gapsOf: region },
    });
  }
  if (isNearLimit(retained)) {
    problems.push({
      tone: 'bad',
      title: `Region ${region} is running out of space for lagging regions`,
      detail: `One node retains ${formatRetained(retained)}.`,
      alert: 'MeridianHoldsTooMuch',
      target: { region },
    });
  }
  return problems;
}

function linkProblems(link: WorldLink, unreachable: ReadonlySet<string>): Problem[] {
  const { word, tone } = linkState(link, unreachable);
  const lag = replicationLag(link);
  const age = lag.events && lag.oldestMs ? `, oldest published ${formatDuration(lag.oldestMs)} ago` : '';
  const problem = (severity: Problem['tone'], fault: string, alert: string): Problem[] => [
    {
      tone: severity,
      title: `Replication from ${link.origin} to ${link.region} ${fault}`,
      detail: `Backlog: ${formatReplicationLag(lag, tone)}${age}.`,
      alert,
      target: { link: linkKey(link) },
    },
  ];
  if (link.state === WorldLink_State.FAULTED)
    return problem('bad', 'has a diverged or damaged mirror', 'MeridianCopiesDiffer');
  if (tone === 'bad') return problem('bad', 'has stalled', 'MeridianLinkStalls');
  if (word === 'paused') return problem('quiet', 'is paused', 'MeridianLinkPaused');
  if ((lag.oldestMs ?? 0n) <= MAX_LAG_MS) return [];
  if (word === 'throttled') return problem('quiet', 'is at its bandwidth limit', 'MeridianLinkThrottled');
  return link.caughtUpInMs === undefined ? problem('busy', 'is falling behind', 'MeridianFallsBehind') : [];
}

function transactionProblems({ origin, region, link }: WorldLink): Problem[] {
  const problem = (state: StalledTransaction_State, title: string, alert: string): Problem[] => {
    const count = link?.transactions.filter((transaction) => transaction.state === state).length ?? 0;
    return count === 0 ? [] : [{ tone: 'bad', title, detail: `${pluralise(count, 'transaction')}.`, alert }];
  };
  return [
    ...problem(
      StalledTransaction_State.STALLED,
      `Open transactions of ${origin} block consumers in ${region}`,
      'MeridianTransactionStalled',
    ),
    ...problem(
      StalledTransaction_State.COMMITTED,
      `Consumers in ${region} skipped committed transactions of ${origin}`,
      'MeridianSkippedTransactionCommitted',
    ),
  ];
}

/** All stalled groups are one problem, so that they cannot crowd out the cluster's own. */
function consumerProblems({ groups: [worst], total }: ListGroupStatsResponse): Problem[] {
  if (worst === undefined) return [];
  const lag = worst.lag === undefined ? '' : ` and is ${pluralise(worst.lag.events, 'event')} behind`;
  const others = total > 1n ? ` ${pluralise(total - 1n, 'other is', 'others are')} stalled too.` : '';
  const reason = worst.members > 0 ? 'makes no progress' : `has ${stallReason(worst)}`;
  return [
    {
      tone: 'busy',
      title: `Consumers in tenant ${worst.stream?.tenant} are stalled`,
      detail: `${escapeInvisible(worst.group)} on stream ${worst.stream?.stream} ${reason}${lag}.${others}`,
      alert: 'MeridianConsumersBehind',
      target: { health: 'stalled' },
    },
  ];
}

function connects(link: WorldLink, region: string): boolean {
  return link.origin === region || link.region === region;
}

function isReplicating({ state }: WorldLink): boolean {
  return state === WorldLink_State.LIVE || state === WorldLink_State.CATCHING_UP;
}
