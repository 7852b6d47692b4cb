// Describes the replicas that a change to a region's nodes moves, one sentence per effect.

import { atSentenceStart, formatList, type NodeNames } from '../cluster/node-names';
import { nodeState } from '../cluster/node-state';
import type { Node } from '../gen/meridian/v1/cluster_pb';
import { pluralise } from '../text/format';
import type { ShardRow } from './shards';

/** The state of the region that forecasts are based on. */
export interface RegionSnapshot {
  nodes: readonly Node[];
  shards: readonly ShardRow[];
  /** The number of replicas per shard. */
  replication: number;
  nameOf: NodeNames;
}

/** Returns the nodes that can receive replicas. */
export function activeNodes(nodes: readonly Node[]): Node[] {
  return nodes.filter((node) => node.draining !== true && node.joined !== false && !node.joining);
}

export function forecastDrain(node: number, { nodes, shards, nameOf }: RegionSnapshot): string[] {
  const name = atSentenceStart(nameOf(node));
  const nodeShards = shardsOnNode(node, shards);
  const leads = nodeShards.filter((shard) => shard.leader === node).length;
  const others = activeNodes(nodes).filter((other) => other.id !== node);
  return [
    nodeShards.length === 0
      ? `${name} has no replicas, so it can be removed immediately after draining.`
      : `${name} has ${pluralise(nodeShards.length, 'replica')} and leads ${pluralise(leads, 'shard')}. ${describeTargets(others.map(({ id }) => nameOf(id)))}`,
    'Publishing and consuming continue during the drain. You can undo it with Undrain.',
  ];
}

export function forecastUndrain(node: number, { shards, nameOf }: RegionSnapshot): string[] {
  const nodeShards = shardsOnNode(node, shards).length;
  return [
    `${atSentenceStart(nameOf(node))} accepts new replicas again and keeps its remaining ${pluralise(nodeShards, 'replica')}. Only balancing moves replicas back to it.`,
  ];
}

export function forecastMove(shard: ShardRow, from: number, to: number, nameOf: NodeNames): string[] {
  const isAlone = members(shard).length === 1;
  return [
    `${atSentenceStart(nameOf(to))} copies shard ${shard.name} (${pluralise(shard.end, 'entry', 'entries')}), then replaces ${nameOf(from)} as a replica.`,
    shard.leader === from
      ? `${isAlone ? 'Leadership moves to the new replica' : 'Leadership first moves to another node'}, so publishing to this shard pauses briefly.`
      : 'Publishing is not interrupted.',
  ];
}

/** The source and target node of a move. */
export interface MoveNodes {
  from?: number | undefined;
  to?: number | undefined;
}

/** The user's selection, with a default for each node that is not selected or is no longer eligible. */
export function moveNodes(shard: ShardRow, nodes: readonly Node[], selected: MoveNodes): MoveNodes {
  const sources = members(shard);
  const free = targets(shard, nodes);
  // The leader is listed first, and moving a follower disturbs publishers less.
  const from = sources.find((node) => node === selected.from) ?? sources.at(-1);
  // The server refuses a move that would put more replicas into one zone.
  const usedZones = nodes.filter(({ id }) => id !== from && sources.includes(id)).map(({ zone }) => zone);
  const to =
    free.find(({ id }) => id === selected.to) ??
    free.find(({ zone }) => !usedZones.includes(zone)) ??
    free[0];
  return { from, to: to?.id };
}

/** Returns the nodes that a replica of the shard can move to. */
export function targets(shard: ShardRow, nodes: readonly Node[]): Node[] {
  return activeNodes(nodes).filter((node) => !shard.replicas.some((replica) => replica.node === node.id));
}

export function forecastReplacement(node: number, { nodes, shards, nameOf }: RegionSnapshot): string[] {
  const effects = [
    `Once the new node has joined, the ${pluralise(shardsOnNode(node, shards).length, 'replica')} of ${nameOf(node)} will be rebuilt from other nodes, and ${nameOf(node)} will be permanently removed.`,
    `Any data stored only on ${nameOf(node)} will be lost. If you can restart it, do that instead.`,
  ];
  const dead = nodes.filter((entry) => nodeState(entry) === 'dead').length;
  if (2 * dead > nodes.length) {
    effects.push(
      "A majority of the region's nodes are dead. Once a majority has been replaced, the region is restored automatically.",
    );
  }
  return effects;
}

function shardsOnNode(node: number, shards: readonly ShardRow[]): ShardRow[] {
  return shards.filter((shard) => members(shard).includes(node));
}

function members(shard: ShardRow): number[] {
  return shard.replicas.filter((replica) => !replica.isLearner).map((replica) => replica.node);
}

function describeTargets(others: readonly string[]): string {
  if (others.length === 0) return 'No other node is available for these replicas.';
  const place = others.length === 1 ? others.join('') : `one of ${formatList(others)}`;
  return `Leadership is transferred first, then each replica moves to ${place}.`;
}
