// Plans the restore of a region that lost a majority of its disks: the recoverable data and the request to
// send. The plan matches that of `meridian region restore`.

import { create, type MessageInitShape } from '@bufbuild/protobuf';
import type {
  GetLagResponse,
  GetTopologyResponse,
  ListShardsResponse,
  Region,
  RestoreRegionRequestSchema,
} from '../gen/meridian/v1/cluster_pb';
import { type Origin, type PastShards, PastShardsSchema } from '../gen/meridian/v1/common_pb';

/** One node's responses about its own state. */
export interface NodeReport {
  shards: ListShardsResponse;
  topology: GetTopologyResponse;
  /** `undefined` if the node is not ready, which can happen to a survivor. */
  lag: GetLagResponse | undefined;
}

/** The recoverable part of a shard. */
export interface RecoveredShard {
  number: number;
  /** The last entry stored on any responding node. */
  through: bigint;
  /** The node that stores it, or `undefined` if no node has any of the shard. */
  node: number | undefined;
  region: string | undefined;
}

export interface RestorePlan {
  request: MessageInitShape<typeof RestoreRegionRequestSchema> & {
    voters: number[];
    lost: number[];
    past: PastShards[];
  };
  /** The nodes that bootstrap the next incarnation. */
  founders: number[];
  shards: RecoveredShard[];
  /** Data that the region reported but no responding node has. `undefined` if unknown. */
  missing: { events: bigint; bytes: bigint } | undefined;
  /** Nodes in any region that did not respond and may have more data. */
  unreachable: number[];
}

export function planRestore(
  topology: GetTopologyResponse,
  region: Region,
  lostNodes: readonly number[],
  reports: readonly NodeReport[],
): RestorePlan {
  const nodes = topology.nodes.filter((node) => node.region === region.name).map((node) => node.id);
  const lost = [...new Set(lostNodes)].sort((a, b) => a - b);
  const founders = nodes.filter((node) => !lost.includes(node));
  const voters = votersOf(region, nodes, lost, reports);
  const respondents = new Set(reports.map(({ shards }) => shards.node));
  return {
    request: {
      region: region.name,
      incarnation: region.incarnation,
      voters,
      lost,
      past: pastShards(topology, region, founders, reports),
    },
    founders,
    shards: Array.from({ length: region.shards }, (_, number) =>
      recovered(topology, region, number, reports),
    ),
    missing: missing(region.name, reports),
    unreachable: topology.nodes
      .map((node) => node.id)
      .filter((node) => !respondents.has(node) && !lost.includes(node)),
  };
}

function hasLostMajority(set: readonly number[], lost: readonly number[]): boolean {
  return 2 * set.filter((node) => !lost.includes(node)).length <= set.length;
}

/**
 * Chooses the voter set for the request. The catalog checks one set and rejects the restore if a majority of
 * it survives. A set with a surviving majority is preferred, then a lost set, then all nodes in the catalog.
 */
function votersOf(
  region: Region,
  nodes: number[],
  lost: readonly number[],
  reports: readonly NodeReport[],
): number[] {
  const survivors = reports.filter(({ shards }) => shards.region === region.name);
  const known = survivors
    .map(({ topology }) => topology.deciders.map((set) => set.nodes))
    .filter((sets) => sets.length > 0);
  // During a reconfiguration both sets need a majority. A node that was down may know only outdated sets.
  const survivingSets = known.find((sets) => !sets.some((set) => hasLostMajority(set, lost)));
  if (survivingSets !== undefined) return lostShard(region, survivors, lost) ?? survivingSets[0] ?? nodes;
  return known.flat().find((set) => hasLostMajority(set, lost)) ?? nodes;
}

/** Returns the latest known replica set of a shard that has lost its majority. */
function lostShard(
  region: Region,
  survivors: readonly NodeReport[],
  lost: readonly number[],
): number[] | undefined {
  const newest = new Map<string, { version: number; members: number[] }>();
  for (const { origin, number, version, members } of survivors.flatMap(({ shards }) => shards.shards)) {
    // A mirrored shard can be fetched from its origin again.
    if (members.length === 0 || origin?.region !== region.id) continue;
    const key = `${origin.incarnation} ${number}`;
    if (version >= (newest.get(key)?.version ?? 0)) newest.set(key, { version, members });
  }
  return [...newest.values()].map(({ members }) => members).find((members) => hasLostMajority(members, lost));
}

/** Returns a node's last applied entry of a shard. Applied entries are committed, on mirrors too. */
function held(
  { shards }: NodeReport,
  origin: Pick<Origin, 'region' | 'incarnation'>,
  number: number,
): bigint {
  const results = shards.shards.find(
    (shard) =>
      shard.number === number &&
      shard.origin?.region === origin.region &&
      shard.origin.incarnation === origin.incarnation,
  );
  return results?.applied ?? 0n;
}

/** Finds the node that stores the most entries of a shard. */
function recovered(
  topology: GetTopologyResponse,
  region: Region,
  number: number,
  reports: readonly NodeReport[],
): RecoveredShard {
  const origin = { region: region.id, incarnation: region.incarnation };
  let best: { through: bigint; node: number } | undefined;
  for (const entry of reports) {
    const through = held(entry, origin, number);
    const node = entry.shards.node;
    const isBetter =
      best === undefined || through > best.through || (through === best.through && node < best.node);
    if (through > 0n && isBetter) best = { through, node };
  }
  return {
    number,
    through: best?.through ?? 0n,
    node: best?.node,
    region: topology.nodes.find((node) => node.id === best?.node)?.region,
  };
}

/**
 * For each incarnation that has ended, including the current one of `region`, returns how far its shards are
 * stored and how much the founders lack.
 */
function pastShards(
  topology: GetTopologyResponse,
  region: Region,
  founders: readonly number[],
  reports: readonly NodeReport[],
): PastShards[] {
  const endedIncarnations = topology.regions.flatMap((row) => {
    const ended = row.incarnation - (row.id === region.id ? 0 : 1);
    return Array.from({ length: ended }, (_, index) => ({
      origin: { region: row.id, incarnation: index + 1 },
      shards: row.shards,
    }));
  });
  return endedIncarnations.map(({ origin, shards }) => {
    const all = reports.map((entry) => ({
      node: entry.shards.node,
      held: Array.from({ length: shards }, (_, number) => held(entry, origin, number)),
    }));
    const longest = (of: typeof all) =>
      Array.from({ length: shards }, (_, index) =>
        of.reduce((max, entry) => larger(max, entry.held[index]), 0n),
      );
    const through = longest(all);
    const lacks = (held: readonly bigint[]) => through.map((end, index) => end - (held[index] ?? 0n));
    const holders = all.filter(
      (entry) => founders.includes(entry.node) && entry.held.some((end) => end > 0n),
    );
    return create(PastShardsSchema, {
      origin,
      through,
      holders: holders.map((entry) => ({ node: entry.node, lacks: lacks(entry.held) })),
      elsewhereLacks: lacks(longest(all.filter((entry) => !founders.includes(entry.node)))),
    });
  });
}

function larger(a: bigint, b: bigint | undefined): bigint {
  return b !== undefined && b > a ? b : a;
}

/**
 * Estimates the data that only the lost region had: the smallest backlog that any other region last recorded.
 */
function missing(region: string, reports: readonly NodeReport[]): RestorePlan['missing'] {
  // A surviving node of the region has the data.
  if (reports.some(({ shards }) => shards.region === region)) return { events: 0n, bytes: 0n };
  const lacks = new Map<string, { events: bigint; bytes: bigint }>();
  for (const { shards, lag } of reports) {
    for (const { origin, backlog } of lag?.inbound ?? []) {
      if (origin !== region) continue;
      const known = lacks.get(shards.region) ?? { events: 0n, bytes: 0n };
      lacks.set(shards.region, {
        events: known.events + (backlog?.events ?? 0n),
        bytes: known.bytes + (backlog?.bytes ?? 0n),
      });
    }
  }
  return [...lacks.values()].reduce<RestorePlan['missing']>(
    (min, entry) => (min === undefined || entry.events < min.events ? entry : min),
    undefined,
  );
}
