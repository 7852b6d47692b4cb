// The same cases as for `meridian region restore`, because both must build the same request.

import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  GetLagResponseSchema,
  type GetTopologyResponse,
  GetTopologyResponseSchema,
  ListShardsResponseSchema,
  ShardSchema,
} from '../gen/meridian/v1/cluster_pb';
import { type NodeReport, planRestore } from './restore-plan';

function topology(...deciders: number[][]): GetTopologyResponse {
  const nodes = [
    [1, 'us'],
    [2, 'us'],
    [3, 'us'],
    [4, 'us'],
    [7, 'eu'],
    [8, 'ap'],
  ] as const;
  return create(GetTopologyResponseSchema, {
    regions: [{ id: 1, name: 'us', incarnation: 1, shards: 2 }],
    nodes: nodes.map(([id, region]) => ({ id, region })),
    deciders: deciders.map((set) => ({ nodes: set })),
  });
}

function reported(node: number, region: string, applied: [number, number], lacks = 0): NodeReport {
  const shards = applied.map((end, number) => ({
    origin: { region: 1, incarnation: 1 },
    number,
    applied: BigInt(end),
  }));
  const backlog = { events: BigInt(lacks), bytes: BigInt(10 * lacks) };
  return {
    shards: create(ListShardsResponseSchema, { node, region, shards }),
    topology: topology([1, 2, 3]),
    lag: create(GetLagResponseSchema, { inbound: [{ origin: 'us', backlog }] }),
  };
}

function of(lost: number[], received: NodeReport[], known = topology()) {
  const [region] = known.regions;
  if (region === undefined) throw new Error('no region');
  return planRestore(known, region, lost, received);
}

test('recovers each shard from the node with the most entries', () => {
  const created = of(
    [2, 1],
    [reported(3, 'us', [5, 0]), reported(7, 'eu', [9, 4], 3), reported(8, 'ap', [7, 6], 1)],
  );
  expect(created.shards.map(({ through, node }) => [through, node])).toEqual([
    [9n, 7],
    [6n, 8],
  ]);
  expect(created.request).toMatchObject({ region: 'us', incarnation: 1, voters: [1, 2, 3], lost: [1, 2] });
  expect([created.founders, created.missing?.events, created.unreachable]).toEqual([[3, 4], 0n, [4]]);
});

test('lists the holders of each ended incarnation', () => {
  const known = topology();
  const [us] = known.regions;
  if (us === undefined) throw new Error('no region');
  known.regions = [
    { ...us, incarnation: 2 },
    { ...us, id: 2, name: 'eu', incarnation: 2, shards: 1 },
  ];
  const received = [reported(3, 'us', [5, 0]), reported(4, 'us', [0, 0]), reported(7, 'eu', [9, 4], 3)];
  const more = (at: number, region: number, incarnation: number, applied: bigint) =>
    received[at]?.shards.shards.push(create(ShardSchema, { origin: { region, incarnation }, applied }));
  more(2, 1, 2, 30n);
  more(0, 1, 2, 20n);
  more(0, 2, 1, 8n);
  more(0, 2, 2, 99n);
  const past = of([2, 1], received, known).request.past.map(
    ({ origin, through, holders, elsewhereLacks }) => ({
      origin: [origin?.region, origin?.incarnation],
      through,
      holders: holders.map(({ node, lacks }) => [node, lacks]),
      elsewhereLacks,
    }),
  );
  expect(past).toEqual([
    { origin: [1, 1], through: [9n, 4n], holders: [[3, [4n, 4n]]], elsewhereLacks: [0n, 0n] },
    { origin: [1, 2], through: [30n, 0n], holders: [[3, [10n, 0n]]], elsewhereLacks: [0n, 0n] },
    { origin: [2, 1], through: [8n], holders: [[3, [0n]]], elsewhereLacks: [8n] },
  ]);
});

test('estimates the loss from other regions if no node survives', () => {
  const created = of([1, 2, 3], [reported(7, 'eu', [9, 4], 3), reported(8, 'ap', [7, 6], 1)]);
  expect(created.missing).toEqual({ events: 1n, bytes: 10n });
  expect(created.request.voters).toEqual([1, 2, 3, 4]);
  const nobody = of([1, 2, 3], []);
  expect([nobody.missing, nobody.shards[0]?.node]).toEqual([undefined, undefined]);
});

test('names a voter set with a majority if any survivor knows one', () => {
  const knows = (node: number, ...deciders: number[][]) => ({
    ...reported(node, 'us', [5, 5]),
    topology: topology(...deciders),
  });
  const voters = (lost: number[], ...received: NodeReport[]) => of(lost, received).request.voters;
  const older = knows(3, [1, 2, 3]);
  expect(voters([1, 2], older)).toEqual([1, 2, 3]);
  expect(voters([1], older)).toEqual([1, 2, 3]);
  expect(voters([1, 2], older, knows(4, [1, 2, 3]))).toEqual([1, 2, 3]);
  expect(voters([1, 2], knows(4), older)).toEqual([1, 2, 3]);
  expect(voters([1, 2], knows(4))).toEqual([1, 2, 3, 4]);
  expect(voters([1, 2], older, knows(4, [4]))).toEqual([4]);
  expect(voters([1, 2], knows(3, [2, 3, 4], [1, 2, 3]))).toEqual([1, 2, 3]);
});

test('names a shard that lost its majority if placement still has one', () => {
  const having = (node: number, ...sets: [number, number[]][]) => {
    const entry = { ...reported(node, 'us', [5, 5]), topology: topology([1, 2, 3, 4, 5]) };
    for (const [at, [version, members]] of sets.entries())
      Object.assign(entry.shards.shards[at] ?? {}, { version, members });
    return entry;
  };
  const voters = (...received: NodeReport[]) => of([1, 2], received).request.voters;
  const hurt = [1, 2, 4];
  const well = [2, 3, 4];
  expect(voters(having(3, [1, well], [1, hurt]))).toEqual(hurt);
  expect(voters(having(3, [1, well], [2, well]))).toEqual([1, 2, 3, 4, 5]);
  expect(voters(having(3, [1, well], [1, hurt]), having(4, [1, well], [2, well]))).toEqual([1, 2, 3, 4, 5]);
});

test('includes a survivor that is not ready', () => {
  const survivor = { ...reported(3, 'us', [5, 0]), lag: undefined };
  const created = of([1, 2], [survivor, reported(7, 'eu', [4, 4], 3)]);
  expect([created.unreachable, created.missing?.events]).toEqual([[4, 8], 0n]);
  expect(created.shards.map(({ through, node }) => [through, node])).toEqual([
    [5n, 3],
    [4n, 7],
  ]);
});
