import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  BalanceMoveSchema,
  GetBalanceResponse_State,
  GetBalanceResponseSchema,
} from '../gen/meridian/v1/cluster_pb';
import { describeBalance, describeMove } from './balance';

const nameOf = (node: number) => `us-${node}`;

test.each([
  [GetBalanceResponse_State.WAITING, 'node 3 is unreachable', 'busy', 'waiting: us-3 is unreachable'],
  [GetBalanceResponse_State.PAUSED, '', 'quiet', 'paused'],
  [GetBalanceResponse_State.UNSPECIFIED, '', 'unknown', 'unknown'],
])('describes balancing state %i', (state, waitReason, tone, text) => {
  expect(describeBalance(create(GetBalanceResponseSchema, { state, waitReason }), nameOf)).toEqual({
    tone,
    text,
  });
});

test('distinguishes a move of the leadership from a move of a replica', () => {
  const text = (leadership: boolean) =>
    describeMove(create(BalanceMoveSchema, { shard: 'eu/3', leadership, from: 1, to: 4 }), nameOf);
  expect(text(true)).toBe('The leadership of eu/3 is moving from us-1 to us-4.');
  expect(text(false)).toBe('A replica of eu/3 is moving from us-1 to us-4.');
});
