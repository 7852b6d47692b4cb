import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { numberedName } from '../cluster/node-names';
import {
  ListShardsResponseSchema,
  NodeSchema,
  RegionSchema,
  type Shard,
  Shard_Role,
  ShardSchema,
} from '../gen/meridian/v1/cluster_pb';
import { forecastDrain, forecastMove, moveNodes, targets } from './forecast';
import { shardRows } from './shards';

const REGIONS = [
  create(RegionSchema, { id: 1, name: 'eu', incarnation: 2, shards: 4 }),
  create(RegionSchema, { id: 2, name: 'us', incarnation: 2, shards: 4 }),
];
const shard = (
  region: number,
  incarnation: number,
  more: Partial<Omit<Shard, '$typeName' | 'origin'>> = {},
) =>
  create(ShardSchema, {
    origin: { region, incarnation },
    members: [1, 2],
    role: Shard_Role.FOLLOWER,
    ...more,
  });
const reported = (node: number, shards: Shard[]) =>
  create(ListShardsResponseSchema, { node, region: 'us', shards });

test('lists local shards first, with their CLI names', () => {
  const rows = shardRows(REGIONS, [reported(1, [shard(1, 2), shard(2, 2), shard(1, 1), shard(9, 1)])]);
  expect(rows.map(({ name }) => name)).toEqual(['us/0', 'eu@1/0', 'eu/0', 'r9.1/0']);
});

test('takes members and leader from the newest report', () => {
  const [row] = shardRows(REGIONS, [
    reported(1, [shard(2, 2, { appended: 90n, leader: 2, epoch: 4, version: 1 })]),
    reported(2, [
      shard(2, 2, {
        appended: 100n,
        leader: 2,
        epoch: 5,
        version: 2,
        role: Shard_Role.LEADER,
        members: [1, 2, 4],
        learner: 5,
        changing: true,
      }),
    ]),
    reported(4, [shard(2, 2, { appended: 0n, role: Shard_Role.NOT_HERE, version: 1 })]),
  ]);
  expect(row).toMatchObject({ leader: 2, epoch: 5, isChanging: true, end: 100n });
  expect(row?.replicas.map(({ node, role, lacks, isLearner }) => [node, role, lacks, isLearner])).toEqual([
    [2, 'leader', 0n, false],
    [1, 'follower', 10n, false],
    [4, 'unknown', undefined, false],
    [5, 'unknown', undefined, true],
  ]);
});

const node = (id: number, draining = false) =>
  create(NodeSchema, { id, region: 'us', live: true, joined: true, draining });

test('counts the replicas that a drain moves', () => {
  const shards = shardRows(REGIONS, [reported(1, [shard(2, 2, { leader: 1, epoch: 1 })])]);
  const known = { nodes: [node(1), node(2)], shards, replication: 2, nameOf: numberedName };
  expect(forecastDrain(1, known)[0]).toContain('has 1 replica and leads 1 shard');
});

test('moves a replica only to an active node without one', () => {
  const [row] = shardRows(REGIONS, [reported(1, [shard(2, 2, { leader: 1, epoch: 1 })])]);
  if (row === undefined) throw new Error('no row');
  expect(targets(row, [node(1), node(2), node(3), node(4, true)]).map(({ id }) => id)).toEqual([3]);
  expect(forecastMove(row, 1, 3, numberedName)[1]).toContain('pauses');
});

function rowOf(more: Parameters<typeof shard>[2]) {
  const [row] = shardRows(REGIONS, [reported(1, [shard(2, 2, more)])]);
  if (row === undefined) throw new Error('no row');
  return row;
}

test('a move drops a selected node that is no longer eligible', () => {
  const nodes = [node(1), node(2), node(3), node(4)];
  const of = (members: number[], selected = {}) => moveNodes(rowOf({ leader: 1, members }), nodes, selected);
  expect(of([1, 2])).toEqual({ from: 2, to: 3 });
  expect(of([1, 2], { from: 1, to: 4 })).toEqual({ from: 1, to: 4 });
  expect(of([1], { from: 2, to: 4 })).toEqual({ from: 1, to: 4 });
  expect(of([1, 4], { from: 1, to: 4 })).toEqual({ from: 1, to: 2 });
});

test("a move proposes a node outside the zones of the shard's other replicas", () => {
  const nodes = [...'abcabc'].map((zone, index) => ({ ...node(index + 1), zone }));
  const row = rowOf({ leader: 1, members: [1, 2, 3] });
  expect(moveNodes(row, nodes, {})).toEqual({ from: 3, to: 6 });
  expect(moveNodes(row, nodes, { from: 2 })).toEqual({ from: 2, to: 5 });
});
