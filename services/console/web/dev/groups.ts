// Fake consumer groups and work queues, which can be created, updated, reset and deleted.

import { create } from '@bufbuild/protobuf';
import { Code, ConnectError, type ServiceImpl } from '@connectrpc/connect';
import { ErrorInfoSchema } from '../src/gen/google/rpc/error_details_pb';
import { type Group, GroupSchema, GroupScope, type GroupService } from '../src/gen/meridian/v1/groups_pb';
import {
  GetQueuedEventResponse_State,
  QueueCountsSchema,
  type QueueService,
  QueueSettingsSchema,
} from '../src/gen/meridian/v1/queues_pb';
import { GroupHealth, type StatsService } from '../src/gen/meridian/v1/stats_pb';

const PARTITIONS = 8;
const NOW = Date.now();
const groups = new Map<string, Group>(
  [
    { group: 'billing', members: 3, scope: GroupScope.REGION, shrinks: true },
    { group: 'mail', members: 0, scope: GroupScope.GLOBAL, shrinks: false },
    { group: 'search-index', members: 1, scope: GroupScope.REGION, shrinks: false },
  ].map((options) => [options.group, fakeGroup(options)]),
);

interface GroupOptions {
  group: string;
  members: number;
  scope: GroupScope;
  shrinks: boolean;
}

function fakeGroup({ group, members, scope, shrinks }: GroupOptions): Group {
  const name = (index: number) => `0b0e1b5c-6d0e-4d0e-9a52-6f4c1a3f7e2${index}`;
  const lag = (events: bigint) => ({
    events,
    bytes: events * 130n,
    oldestMs: events * 40n,
    ...(shrinks && { goneInMs: events * 10n }),
  });
  return create(GroupSchema, {
    group,
    scope,
    activeRegion: 'us',
    members: Array.from({ length: members }, (_, index) => ({
      member: name(index),
      instance: index === 0 ? `${group}-0` : '',
      host: `pod-${index}.${group}`,
      silentMs: BigInt(index * 900),
    })),
    partitions: Array.from({ length: PARTITIONS }, (_, partition) => ({
      partition,
      member: members === 0 ? '' : name(partition % members),
      lag: lag(BigInt(partition * 100)),
    })),
    cursor: new Uint8Array(24),
    lag: lag(group === 'search-index' ? 0n : 2800n),
    createdMs: BigInt(NOW - 86_400_000),
    committedMs: members === 0 ? 0n : BigInt(NOW),
  });
}

const mails = fakeGroup({ group: 'mails', members: 2, scope: GroupScope.REGION, shrinks: true });
groups.set('mails', {
  ...mails,
  queue: create(QueueSettingsSchema, {
    leaseMs: 30_000n,
    maxTries: 5,
    deadLetters: 'flights.mails.dead',
    orderedByKey: true,
    retryAfterMs: 1000n,
  }),
  queueCounts: create(QueueCountsSchema, {
    leased: 12n,
    delayed: 3n,
    behindKeys: 7n,
    scheduled: 4n,
    dead: 2n,
    lost: 1n,
  }),
});

function requireGroup(group: string): Group {
  const existing = groups.get(group);
  if (existing === undefined) {
    const details = [{ desc: ErrorInfoSchema, value: { reason: 'GROUP_NOT_FOUND' } }];
    throw new ConnectError(`group ${group} does not exist`, Code.NotFound, undefined, details);
  }
  return existing;
}

const lagAt = (ms: number) => Math.round(2000 + 900 * Math.sin(ms / 600_000));

export const groupStatsCalls: Partial<ServiceImpl<typeof StatsService>> = {
  // Only the filters by name and health are applied.
  listGroupStats: ({ stream, nameContains, health }) => {
    const named = [...groups.values()]
      .filter(({ group }) => group.includes(nameContains))
      .map(({ group, scope, members, lag, committedMs, queueCounts }) => ({
        stream: { tenant: 'default', stream: stream?.stream || 'flights' },
        group,
        region: 'us',
        scope,
        health: members.length === 0 ? GroupHealth.STALLED : GroupHealth.STABLE,
        members: members.length,
        lag,
        committedMs,
        queueCounts,
        lagTrend: Array.from({ length: 30 }, (_, step) => (lag?.events ? lagAt(NOW + step * 120_000) : 0)),
      }));
    const rows = named.filter((row) => health === undefined || row.health === health);
    const healthCounts = [GroupHealth.STALLED, GroupHealth.STABLE].map((entry) => ({
      health: entry,
      groups: BigInt(named.filter((row) => row.health === entry).length),
    }));
    return { groups: rows, total: BigInt(rows.length), healthCounts };
  },
  getGroupHistory: ({ historyMs }) => ({
    samples: Array.from({ length: 180 }, (_, step) => {
      const intervalMs = historyMs / 180n;
      const atMs = BigInt(Date.now()) - BigInt(179 - step) * intervalMs;
      const lagEvents = BigInt(lagAt(Number(atMs)));
      return { atMs, intervalMs, lagEvents, lagOldestMs: lagEvents * 40n };
    }),
  }),
};

export const groupCalls: Partial<ServiceImpl<typeof GroupService>> = {
  getGroup: ({ group }) => ({ group: requireGroup(group) }),
  checkFilter: () => ({}),
  updateGroup: ({ group, filter }) => {
    const stored = requireGroup(group);
    stored.filter = filter ?? stored.filter;
    return {};
  },
  createGroup: ({ group, scope }) => {
    const existing = groups.get(group);
    const stored = existing ?? fakeGroup({ group, members: 0, scope, shrinks: false });
    groups.set(group, stored);
    return { group: stored, existed: existing !== undefined };
  },
  resetGroup: ({ group, to }) => ({
    before: requireGroup(group).cursor,
    after: new Uint8Array(24).fill(1, 1),
    again: to?.from.case === 'latest' ? 0n : 120_000n,
    skipped: to?.from.case === 'earliest' ? 0n : 2800n,
  }),
  deleteGroup: ({ group }) => {
    groups.delete(requireGroup(group).group);
    return {};
  },
};

export const queueCalls: Partial<ServiceImpl<typeof QueueService>> = {
  putQueue: ({ group, settings }) => {
    const existing = groups.get(group);
    const stored = existing ?? fakeGroup({ group, members: 0, scope: GroupScope.REGION, shrinks: false });
    const queue = create(QueueSettingsSchema, settings);
    queue.deadLetters ||= `flights.${group}.dead`;
    groups.set(group, { ...stored, queue });
    return { settings: queue, existed: existing !== undefined };
  },
  // The state depends on the offset, so that every state can be displayed.
  getQueuedEvent: ({ offset }) => ({
    state: (Number(offset) % GetQueuedEventResponse_State.DEAD) + 1,
    worker: 'pod-0.mails',
    untilMs: BigInt(Date.now() + 12_000),
    tries: Number(offset) % 4,
    reason: 'no such customer',
    behind: 3n,
    behindLane: { partition: 1, origin: { region: 1, incarnation: 1 } },
  }),
  listScheduledEvents: ({ group }) => ({
    events: Array.from({ length: Number(requireGroup(group).queueCounts?.scheduled ?? 0) }, (_, index) => ({
      lane: { partition: index, origin: { region: 1, incarnation: 1 } },
      offset: BigInt(17 * index),
      deliverAtMs: BigInt(NOW + 3_600_000 * 4 ** index),
    })),
  }),
  redrive: ({ group, maxEvents }) => {
    const queue = requireGroup(group);
    const dead = queue.queueCounts?.dead ?? 0n;
    const redriven = maxEvents === 0 ? Number(dead) : Math.min(maxEvents, Number(dead));
    if (queue.queueCounts) {
      queue.queueCounts.dead -= BigInt(redriven);
      queue.queueCounts.lost = 0n;
    }
    return { redriven, gone: 0 };
  },
};
