// A fake cluster in which the first region publishes, the second is catching up, and the last is down.

import { create, type MessageInitShape } from '@bufbuild/protobuf';
import {
  type GetBalanceResponse,
  GetBalanceResponse_State,
  GetBalanceResponseSchema,
  type GetTopologyResponse,
  GetTopologyResponseSchema,
  type GetWorldResponse,
  GetWorldResponseSchema,
  type ListShardsResponse,
  ListShardsResponseSchema,
  Shard_Role,
  WorldLink_State,
  type WorldLinkSchema,
  type WorldNode,
  WorldNodeSchema,
  ZoneSurvival_State,
} from '../src/gen/meridian/v1/cluster_pb';

const REGION_NAMES = ['us', 'eu', 'ap', 'sa', 'af', 'au', 'jp', 'ca', 'in', 'uk'];
const NODES_PER_REGION = 3;
const ZONES = ['a', 'b', 'c'];
const SHARDS = 8;
const GIB = 1n << 30n;
const STEP_MS = 10_000;

export class FakeCluster {
  private readonly names: string[];
  private readonly drained = new Set<number>();
  isBalancingPaused = false;

  constructor(regions: number) {
    this.names = REGION_NAMES.slice(0, regions);
  }

  drain(node: number, isDrained: boolean): void {
    if (isDrained) this.drained.add(node);
    else this.drained.delete(node);
  }

  node(id: number): WorldNode {
    const region = this.names[Math.floor((id - 1) / NODES_PER_REGION)] ?? 'us';
    const isDown = this.isDown(region);
    const usage = {
      version: '0.2.0',
      startedAtMs: BigInt(Date.now() - 86_400_000 * id),
      diskBytes: 500n * GIB,
      diskFreeBytes: BigInt(450 - 40 * (id % 10)) * GIB,
      storedBytes: BigInt(30 * id) * GIB,
      ...(id === 2 && { fullInMs: 14_000_000n }),
      ...(id === 5 && { fullInMs: 900_000_000n }),
    };
    return create(WorldNodeSchema, {
      node: {
        id,
        region,
        zone: ZONES[(id - 1) % ZONES.length] ?? '',
        endpoint: `http://10.0.${id}.1:7401`,
        diskUuid: `0b0e1b5c-6d0e-4d0e-9a52-6f4c1a3f7e${String(id).padStart(2, '0')}`,
        live: !isDown,
        joined: true,
        draining: this.drained.has(id),
      },
      ...(!isDown && { usage }),
    });
  }

  now(historyMs: number): GetWorldResponse {
    const now = Date.now();
    const times = Array.from(
      { length: Math.floor(historyMs / STEP_MS) },
      (_, index) => now - historyMs + index * STEP_MS,
    );
    return create(GetWorldResponseSchema, {
      clusterUuid: '0b0e1b5c-6d0e-4d0e-9a52-6f4c1a3f7e21',
      node: 1,
      region: 'us',
      atMs: BigInt(now),
      regions: this.names.map((name, index) => ({
        id: index + 1,
        name,
        incarnation: 1,
        shards: SHARDS,
        ageMs: this.isDown(name) ? 94_000n : 300n,
        unreachable: this.isDown(name) ? 'no response from nodes 7, 8, 9: connection refused' : '',
        atRisk: this.isDown(name)
          ? { unknownShards: SHARDS }
          : index === 0
            ? { events: BigInt(1200 + (now % 90)), bytes: 1_300_000n, oldestMs: 180n, soleCopies: {} }
            : { soleCopies: {} },
        published: { events: publishRate(now, index), bytes: publishRate(now, index) * 1100 },
        nodes: this.nodesOf(index).map((id) => this.node(id)),
        zoneSurvival: { state: ZoneSurvival_State.SURVIVES, zones: ZONES },
        history: times.map((ms) => ({
          atMs: BigInt(ms),
          published: { events: publishRate(ms, index), bytes: 0 },
          atRiskEvents: BigInt(Math.round(publishRate(ms, index) / 8)),
        })),
      })),
      links: this.names.flatMap((origin) =>
        this.names
          .filter((region) => region !== origin)
          .map((region) => this.link(origin, region, now, times)),
      ),
    });
  }

  topology(node: number): GetTopologyResponse {
    const rows = this.names.flatMap((_, index) => this.nodesOf(index)).map((id) => this.node(id).node);
    return create(GetTopologyResponseSchema, {
      regions: this.names.map((name, index) => ({ id: index + 1, name, incarnation: 1, shards: SHARDS })),
      nodes: rows.flatMap((row) => row ?? []),
      node,
      region: this.node(node).node?.region ?? '',
      replication: NODES_PER_REGION,
      deciders: [{ nodes: this.nodesOf(Math.floor((node - 1) / NODES_PER_REGION)) }],
    });
  }

  shards(node: number): ListShardsResponse {
    const index = Math.floor((node - 1) / NODES_PER_REGION);
    const members = this.nodesOf(index);
    const shards = this.names.flatMap((_, origin) =>
      Array.from({ length: SHARDS }, (_, number) => {
        const leader = members[number % NODES_PER_REGION] ?? node;
        const appended = BigInt(100_000 * (origin + 1) + number - (leader === node ? 0 : number));
        return {
          origin: { region: origin + 1, incarnation: 1 },
          number,
          epoch: 3,
          leader,
          members,
          version: 1,
          changing: this.drained.size > 0 && number === 0,
          role: leader === node ? Shard_Role.LEADER : Shard_Role.FOLLOWER,
          appended,
          committed: appended,
          applied: appended,
        };
      }),
    );
    return create(ListShardsResponseSchema, { node, region: this.names[index] ?? '', shards });
  }

  balance(node: number): GetBalanceResponse {
    const { region, shards } = this.shards(node);
    return create(GetBalanceResponseSchema, {
      region,
      state: this.isBalancingPaused ? GetBalanceResponse_State.PAUSED : GetBalanceResponse_State.BALANCED,
      nodes: this.nodesOf(this.names.indexOf(region)).map((id) => ({
        node: id,
        leaders: shards.filter(({ leader }) => leader === id).length,
        replicas: shards.length,
        loadPercent: 100,
      })),
    });
  }

  private isDown(region: string): boolean {
    return this.names.length > 2 && region === this.names.at(-1);
  }

  private nodesOf(region: number): number[] {
    return Array.from({ length: NODES_PER_REGION }, (_, index) => region * NODES_PER_REGION + index + 1);
  }

  private link(
    origin: string,
    region: string,
    now: number,
    times: readonly number[],
  ): MessageInitShape<typeof WorldLinkSchema> {
    const isBehind = origin === 'us' && region === 'eu';
    const isCut = this.isDown(origin) || this.isDown(region);
    const events = isBehind ? BigInt(250_000 - (now % 60_000)) : isCut ? 12_000n : 0n;
    const published = publishRate(now, this.names.indexOf(origin));
    const state = isCut
      ? WorldLink_State.UNREACHABLE
      : isBehind
        ? WorldLink_State.CATCHING_UP
        : WorldLink_State.LIVE;
    return {
      origin,
      region,
      state,
      link: {
        origin,
        region,
        backlog: { events, bytes: events * 1100n, oldestMs: events === 0n ? 0n : 42_000n },
        known: !isCut,
        roundTripUs: 81_000n,
      },
      reportedBy: isCut ? origin : region,
      ageMs: isCut ? 94_000n : 300n,
      rate: { events: isCut ? 0 : published, bytes: isCut ? 0 : published * 1100 },
      ...(isBehind && { caughtUpInMs: 190_000n }),
      history: times.map((ms) => ({
        atMs: BigInt(ms),
        events: isBehind ? BigInt(Math.max(0, 250_000 - Math.round(Math.abs(now - 900_000 - ms) / 5))) : 0n,
        rate: { events: published, bytes: 0 },
      })),
    };
  }
}

/** Returns a region's publish rate at a time: a sine wave with a different phase for each region. */
function publishRate(ms: number, region: number): number {
  return Math.max(0, Math.round(9000 / (region + 1) + 3000 * Math.sin(ms / 400_000 + region)));
}
