// Describes the state of a region's automatic balancing.

import { type NodeNames, withNodeNames } from '../cluster/node-names';
import {
  type BalanceMove,
  type GetBalanceResponse,
  GetBalanceResponse_State,
} from '../gen/meridian/v1/cluster_pb';
import type { Tone } from '../ui/status-badge';

export function describeBalance(
  { state, waitReason }: GetBalanceResponse,
  nameOf: NodeNames,
): { tone: Tone; text: string } {
  switch (state) {
    case GetBalanceResponse_State.BALANCED:
      return { tone: 'good', text: 'balanced' };
    case GetBalanceResponse_State.MOVING:
      return { tone: 'busy', text: 'moving shards' };
    case GetBalanceResponse_State.WAITING:
      return { tone: 'busy', text: `waiting: ${withNodeNames(waitReason, nameOf)}` };
    case GetBalanceResponse_State.PAUSED:
      return { tone: 'quiet', text: 'paused' };
    default:
      return { tone: 'unknown', text: 'unknown' };
  }
}

export function describeMove({ shard, leadership, from, to }: BalanceMove, nameOf: NodeNames): string {
  return `${leadership ? 'The leadership' : 'A replica'} of ${shard} is moving from ${nameOf(from)} to ${nameOf(to)}.`;
}
