// Builds the rows of a region's shard table from each node's report of its replicas.

import { type ListShardsResponse, type Region, type Shard, Shard_Role } from '../gen/meridian/v1/cluster_pb';

export interface Replica {
  node: number;
  role: 'leader' | 'follower' | 'idle' | 'unknown';
  /** The number of entries behind the most advanced replica, if reported. */
  lacks: bigint | undefined;
  isDamaged: boolean;
  /** Whether the replica is catching up before it becomes a member. */
  isLearner: boolean;
}

export interface ShardRow {
  /** The name used by `meridian shard`: `us/3`, or `us@1/3` for an ended incarnation. */
  name: string;
  /** Whether this region is the shard's origin. */
  isOwn: boolean;
  origin: { region: number; incarnation: number };
  number: number;
  /** `undefined` if the shard has no leader. */
  leader: number | undefined;
  epoch: number;
  isChanging: boolean;
  /** The last entry of the most advanced replica. */
  end: bigint;
  /** The replicas, leader first. */
  replicas: Replica[];
}

/** One node's report of a shard. */
interface ShardReport {
  node: number;
  shard: Shard;
}

export function shardRows(regions: readonly Region[], responses: readonly ListShardsResponse[]): ShardRow[] {
  const shards = new Map<string, ShardReport[]>();
  for (const { node, shards: received } of responses) {
    for (const shard of received) {
      const key = `${shard.origin?.region} ${shard.origin?.incarnation} ${shard.number}`;
      shards.set(key, [...(shards.get(key) ?? []), { node, shard }]);
    }
  }
  const localRegion = responses[0]?.region;
  const rows = [...shards.values()].map((reports) => row(regions, localRegion, reports));
  return rows.sort(
    (a, b) =>
      Number(b.isOwn) - Number(a.isOwn) ||
      a.origin.region - b.origin.region ||
      a.origin.incarnation - b.origin.incarnation ||
      a.number - b.number,
  );
}

function row(
  regions: readonly Region[],
  localRegion: string | undefined,
  reports: readonly ShardReport[],
): ShardRow {
  const newest = largest(reports, ({ shard }) => shard.version);
  // The report with the highest epoch is the most reliable about the leader.
  const leading = largest(reports, ({ shard }) => shard.epoch + (shard.leader === undefined ? 0 : 0.5));
  const { origin = { region: 0, incarnation: 0 }, number, members, learner } = newest.shard;
  const region = regions.find(({ id }) => id === origin.region);
  const end = reports.map(({ shard }) => shard.appended).reduce(larger, 0n);
  const nodes = learner === undefined ? members : [...members, learner];
  const leader = leading.shard.leader;
  const replicas = nodes.map((node): Replica => {
    const own = reports.find((entry) => entry.node === node)?.shard;
    const isHere = own !== undefined && own.role !== Shard_Role.NOT_HERE;
    return {
      node,
      role: node === leader ? 'leader' : role(own?.role),
      lacks: isHere ? end - own.appended : undefined,
      isDamaged: own?.damaged ?? false,
      isLearner: node === learner,
    };
  });
  return {
    name: `${originName(region, origin)}/${number}`,
    isOwn: region !== undefined && region.name === localRegion,
    origin: { region: origin.region, incarnation: origin.incarnation },
    number,
    leader,
    epoch: leading.shard.epoch,
    isChanging: reports.some(({ shard }) => shard.changing),
    end,
    replicas: replicas.sort((a, b) => Number(b.node === leader) - Number(a.node === leader)),
  };
}

/** Returns the display name of a shard's origin. */
function originName(region: Region | undefined, origin: { region: number; incarnation: number }): string {
  if (region === undefined) return `r${origin.region}.${origin.incarnation}`;
  return region.incarnation === origin.incarnation ? region.name : `${region.name}@${origin.incarnation}`;
}

function role(reports: Shard_Role | undefined): Replica['role'] {
  if (reports === Shard_Role.IDLE) return 'idle';
  // A deposed leader that has not noticed yet will become a follower.
  return reports === Shard_Role.FOLLOWER || reports === Shard_Role.LEADER ? 'follower' : 'unknown';
}

function largest(reports: readonly ShardReport[], by: (entry: ShardReport) => number): ShardReport {
  return reports.reduce((best, entry) => (by(entry) > by(best) ? entry : best));
}

function larger(a: bigint, b: bigint): bigint {
  return a > b ? a : b;
}
