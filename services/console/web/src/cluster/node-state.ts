// A node's state, as `meridian node list` shows it.

import type { Node, WorldNode } from '../gen/meridian/v1/cluster_pb';
import type { Tone } from '../ui/status-badge';

export type NodeState = 'joining' | 'not joined' | 'cut off' | 'dead' | 'draining' | 'live' | 'unknown';

type NodeFlags = Pick<Node, 'joining' | 'joined' | 'live' | 'draining' | 'cutOff'>;

export function nodeState({ joining, joined, live, draining, cutOff }: NodeFlags): NodeState {
  if (joining) return 'joining';
  if (joined === false) return 'not joined';
  if (cutOff) return 'cut off';
  if (live === false) return 'dead';
  if (draining === true) return 'draining';
  return live === true ? 'live' : 'unknown';
}

export const NODE_TONES: Readonly<Record<NodeState, Tone>> = {
  joining: 'busy',
  'not joined': 'busy',
  'cut off': 'bad',
  dead: 'bad',
  draining: 'busy',
  live: 'good',
  unknown: 'unknown',
};

/** Counts the nodes that are dead or cut off. */
export function countDownNodes(nodes: readonly WorldNode[]): number {
  return nodes.filter(({ node }) => node !== undefined && NODE_TONES[nodeState(node)] === 'bad').length;
}

/** Picks the node to send a region's request to: a live one, and other than `about` if possible. */
export function pickRegionNode(nodes: readonly Node[], region: string, about?: number): number | undefined {
  const own = nodes.filter((node) => node.region === region);
  const alive = own.filter((node) => node.live !== false && node.joined !== false);
  return (alive.find((node) => node.id !== about) ?? alive[0] ?? own[0])?.id;
}
