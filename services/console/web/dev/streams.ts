// Streams, events and accounts that are made up.

import { Code, ConnectError, type HandlerContext, type ServiceImpl } from '@connectrpc/connect';
import type { AccessService } from '../src/gen/meridian/v1/access_pb';
import type { ClusterService, GetRetentionRequest } from '../src/gen/meridian/v1/cluster_pb';
import type { Event, EventService } from '../src/gen/meridian/v1/events_pb';
import type { StreamService, StreamSettings } from '../src/gen/meridian/v1/streams_pb';
import { decodeCursor } from '../src/streams/trim/cursor';

const STREAMS = 100_000;
const PARTITIONS = 1024;
const CREATED = 1_750_000_000_000n;
/** Events a second; `VITE_RATE=50000 npm run dev -- --mode fake` for a flood. */
const RATE = Number(import.meta.env.VITE_RATE ?? 20);
const TICK_MS = 100;
/** Of stream-3 the last region does not say what it keeps, and no change of it is taken. */
const TROUBLED = 3;
/** What a lane has kept: so many events of this size, one in so many milliseconds. */
const KEPT = { events: 5000n, bytes: 130n, everyMs: 10_000n };
const KEYS = 7;

const bytes = (text: string) => new TextEncoder().encode(text);
const sleep = (ms: number, { signal }: HandlerContext) =>
  new Promise<void>((resolve) => {
    const timer = setTimeout(resolve, ms);
    signal.addEventListener('abort', () => {
      clearTimeout(timer);
      resolve();
    });
  });

/** What was done since the page was loaded, by the number of a stream: its settings, and where its lanes begin. */
const changed = new Map<number, { settings: StreamSettings; version: bigint }>();
const trimmed = new Map<number, bigint>();
const numberOf = (name: { stream: string } | undefined) => Number(name?.stream.replace(/\D/g, '') ?? 0);
/** All lanes are alike. */
const offsetOf = (cursor: Uint8Array) => [...decodeCursor(cursor).values()][0] ?? 0n;

/** Of 100,000 streams the one of that number. */
function stream(at: number) {
  const labels: Record<string, string> = at % 3 === 0 ? { team: 'payments', note: '=cmd|x <b>שלום</b>' } : {};
  return {
    id: BigInt(at + 1),
    name: { tenant: 'default', stream: at === 0 ? 'x'.repeat(249) : `stream-${at}` },
    settings: {
      partitions: at % 100 === 1 ? PARTITIONS : 4,
      labels,
      minRegions: at % 4 === 2 ? 2 : 0,
      ...(at % 2 === 0 && {
        retentionMs: 604_800_000n,
        regionRetention: { eu: { retentionMs: 86_400_000n } },
      }),
    },
    createdAtMs: CREATED + BigInt(at * 1000),
    version: 1n,
    ...changed.get(at),
  };
}

export const streamCalls: Partial<ServiceImpl<typeof StreamService>> = {
  listStreams: ({ nameContains, pageSize, pageToken }) => {
    const all = Array.from({ length: STREAMS }, (_, at) => at).filter((at) =>
      `stream-${at}`.includes(nameContains.toLowerCase()),
    );
    const from = Number(pageToken || 0);
    const until = from + (pageSize || 1000);
    const next = until < all.length ? String(until) : '';
    return { streams: all.slice(from, until).map(stream), total: BigInt(all.length), nextPageToken: next };
  },
  getStream: ({ stream: name }) => ({
    stream: { ...stream(numberOf(name)), ...(name && { name }) },
  }),
  createStream: ({ stream: name, settings }) => ({
    stream: { id: 7n, ...(name && { name }), ...(settings && { settings }) },
    created: true,
    unheard: [{ id: 7, region: 'ap' }],
  }),
  trimStream: ({ stream: name, before }) => {
    trimmed.set(numberOf(name), offsetOf(before));
    return {};
  },
  updateStream: ({ stream: name, settings, expectedVersion }) => {
    const at = numberOf(name);
    if (at === TROUBLED || settings === undefined) {
      throw new ConnectError('the settings were changed concurrently', Code.Aborted);
    }
    changed.set(at, { settings, version: expectedVersion + 1n });
    return { stream: stream(at) };
  },
  deleteStream: () => ({ unheard: [{ id: 7, region: 'ap' }] }),
  listDeletions: () => ({
    deletions: [
      {
        stream: stream(9),
        deletedAtMs: BigInt(Date.now() - 3_600_000),
        unheard: [{ id: 7, region: 'ap' }],
        strays: [{ lane: lane(0, 3), originRegion: 'ap', first: 5n, next: 1200n }],
        recreatedAs: 12n,
      },
    ],
  }),
  settleDeletion: () => ({}),
};

const begun = Date.now();
const lane = (partition: number, region: number) => ({
  streamId: 1n,
  partition,
  origin: { region, incarnation: 1 },
});
/** Of the node that is asked: three in each region. */
const regionOf = (headers: Headers) =>
  ['us', 'eu', 'ap'][Math.floor((Number(headers.get('meridian-node') ?? 1) - 1) / 3)] ?? 'us';
const written = (partition: number, region: number) =>
  BigInt(Math.floor(((Date.now() - begun) * RATE) / 4000 / region) + partition);

const most = (a: bigint, b: bigint) => (a > b ? a : b);

/** Where a lane would begin in a region; it may be beyond its ends. */
function keptFrom(whatIf: GetRetentionRequest['whatIf'], region: string, now: bigint): bigint {
  const leaving = (bound: bigint | undefined, each: bigint) =>
    bound === undefined ? 0n : KEPT.events - bound / each;
  switch (whatIf.case) {
    case 'trimmedBefore':
      return offsetOf(whatIf.value);
    case 'receivedBeforeMs':
      return leaving(now - whatIf.value, KEPT.everyMs);
    case 'settings': {
      const all = whatIf.value;
      const { retentionMs = all.retentionMs, retentionBytes = all.retentionBytes } =
        all.regionRetention[region] ?? {};
      return most(leaving(retentionMs, KEPT.everyMs), leaving(retentionBytes, KEPT.bytes));
    }
    default:
      return 0n;
  }
}

export const laneCalls: Pick<
  ServiceImpl<typeof ClusterService>,
  'listLanes' | 'getRetention' | 'listGaps' | 'digestLanes'
> = {
  getRetention: ({ stream: name, whatIf }, { requestHeader }) => {
    const [region, at, now] = [regionOf(requestHeader), numberOf(name), BigInt(Date.now())];
    if (region === 'ap' && at === TROUBLED) throw new ConnectError('ap is unreachable', Code.Unavailable);
    const isHolding = region === 'us' && whatIf.case === undefined;
    const first = trimmed.get(at) ?? 0n;
    const going = isHolding ? 1234n : keptFrom(whatIf, region, now);
    return {
      streamId: stream(at).id,
      region,
      retentionMs: region === 'eu' ? 86_400_000n : 604_800_000n,
      nowMs: now,
      ...(region === 'us' && { diskFullAtMs: now + 3n * 86_400_000n }),
      lanes: [0, 1].map((partition) => ({
        lane: lane(partition, 1),
        originRegion: 'us',
        first,
        next: KEPT.events,
        bytes: (KEPT.events - first) * KEPT.bytes,
        oldestMs: now - (KEPT.events - first) * KEPT.everyMs,
        keptFrom: most(first, going < KEPT.events ? going : KEPT.events),
        ...(isHolding && { unreadBy: ['ap'], isHeld: partition === 0 }),
      })),
    };
  },
  listGaps: ({ tenant }, { requestHeader }) => {
    const region = regionOf(requestHeader);
    const gap = (at: number, more: object) => ({
      lane: lane(at % 4, 1),
      originRegion: 'us',
      stream: at % 2 === 0 ? 'stream-2' : 'x'.repeat(249),
      first: 1000n * BigInt(at),
      next: 1000n * BigInt(at) + (at === 3 ? 1n : 22_292n),
      sinceMs: BigInt(Date.now() - at * 7_000_000),
      ...more,
    });
    const all = [
      gap(1, {}),
      gap(2, {}),
      gap(3, { unasked: ['ap'] }),
      gap(4, { heldBy: ['us', 'ap'] }),
      gap(6, { isExpired: true }),
    ];
    return { region, gaps: region === 'eu' && tenant === 'default' ? all : [] };
  },
  listLanes: ({ stream: name }, { requestHeader }) => {
    const isLate = requestHeader.get('meridian-node') === '7';
    const partitions = name?.stream.endsWith('1') ? PARTITIONS : 4;
    const lanes = Array.from({ length: partitions }, (_, partition) =>
      [1, 2].map((region) => {
        const end = isLate && region === 1 ? written(partition, region) / 2n : written(partition, region);
        return {
          lane: lane(partition, region),
          originRegion: region === 1 ? 'us' : 'eu',
          end,
          bytes: end * 130n,
        };
      }),
    );
    return { streamId: 1n, partitions, lanes: lanes.flat() };
  },
  async *digestLanes({ ranges }, context) {
    for (let step = 1; step <= 10 && !context.signal.aborted; step += 1) {
      const events = ranges.reduce((sum, { start, end }) => sum + end - start, 0n) * BigInt(step);
      yield { events: events / 10n, bytes: events * 13n };
      await sleep(300, context);
    }
    const digests = ranges.map(({ start, end }, range) => ({
      range,
      outcome: {
        case: 'digest' as const,
        value: { blake3: new Uint8Array(32).fill(0xa7), events: end - start },
      },
    }));
    yield { digests };
  },
};

const VALUES = [
  (at: number) =>
    `{"order":${at},"customer":"ada","total":12345678901234567890,"items":[{"sku":"a-1","count":2}],"note":null}`,
  () => '<img src=x onerror=alert(1)> <b>not bold</b>',
  () => '=HYPERLINK("http://127.0.0.1/","click")',
  () => 'שלום עולם \u202egnp.exe',
  () => 'line one\nline two\u0007',
];
const MEBIBYTE = new Uint8Array(1 << 20).map((_, at) => at);

function event(
  at: number,
): Omit<Event, '$typeName' | 'headers'> & { headers: { key: string; value: Uint8Array }[] } {
  const value = at === 96 ? MEBIBYTE : bytes(VALUES[at % VALUES.length]?.(at) ?? '');
  return {
    ...(at % 5 !== 4 && { key: bytes(`customer-${at % KEYS}`) }),
    value,
    headers: [
      { key: 'traceparent', value: bytes('00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01') },
    ],
  };
}

export const eventCalls: Partial<ServiceImpl<typeof EventService>> = {
  publish: () => ({ results: [{ result: { case: 'position', value: { lane: lane(3, 1), offset: 17n } } }] }),
  async *read({ stream: name, from, latestByKey }, context) {
    if (name?.tenant === 'system') return yield* audit(context);
    let next = from.case === 'cursor' ? new DataView(from.value.slice().buffer).getUint32(0) : 0;
    const cursor = () => {
      const written = new Uint8Array(4);
      new DataView(written.buffer).setUint32(0, next);
      return written;
    };
    yield { response: { case: 'started' as const, value: { cursor: cursor(), latestByKey } } };
    if (latestByKey && from.case === 'earliest') {
      next = Number(KEPT.events);
      const now = BigInt(Date.now());
      const events = Array.from({ length: KEYS }, (_, at) => next - KEYS + at).map((at) => ({
        offset: BigInt(at),
        timestampMs: now,
        ...event(at),
      }));
      yield { response: { case: 'events' as const, value: { lane: lane(0, 1), hlc: now << 16n, events } } };
      yield { response: { case: 'mark' as const, value: { cursor: cursor(), caughtUp: true } } };
      // Time to look at them, before more come.
      await sleep(5000, context);
    }
    while (!context.signal.aborted) {
      const count = Math.max(1, Math.round((RATE * TICK_MS) / 1000));
      const now = BigInt(Date.now());
      const events = Array.from({ length: count }, (_, at) => ({
        offset: BigInt(next + at),
        timestampMs: now,
        ...event(next + at),
      }));
      next += count;
      yield {
        response: {
          case: 'events' as const,
          value: { lane: lane(0, 1 + (next % 2)), hlc: now << 16n, events },
        },
      };
      if (next % 500 < count) {
        yield {
          response: {
            case: 'gap' as const,
            value: { lane: lane(1, 1), first: BigInt(next), next: BigInt(next + 3), reason: 'DAMAGED' },
          },
        };
      }
      yield { response: { case: 'mark' as const, value: { cursor: cursor(), caughtUp: true } } };
      await sleep(TICK_MS, context);
    }
  },
};

async function* audit(context: HandlerContext) {
  const event = (at: number) => ({
    id: `c${at}`,
    stage: at % 4 === 3 ? 'refused' : at === 2 ? 'requested' : 'completed',
    time_ms: Date.now() - at * 60_000,
    principal: at % 2 === 0 ? 'user:ada@example.com' : 'service:billing',
    from: '10.0.0.7:56460',
    node: 1,
    region: 'us',
    call: at % 4 === 3 ? 'StreamService.DeleteStream' : 'StreamService.CreateStream',
    on: `default/orders-${at}`,
    details: { partitions: 4 },
    outcome: at === 2 ? undefined : at % 4 === 3 ? 'PERMISSION_DENIED' : 'OK',
    message:
      at % 4 === 3 ? 'service:billing does not have permission manage-streams on default/orders' : undefined,
    count: at % 8 === 7 ? 1200 : 1,
  });
  const events = Array.from({ length: 500 }, (_, at) => ({
    offset: BigInt(at),
    value: bytes(JSON.stringify(event(499 - at))),
  }));
  yield { response: { case: 'events' as const, value: { lane: lane(0, 1), events } } };
  yield { response: { case: 'mark' as const, value: { cursor: Uint8Array.of(1), caughtUp: true } } };
  while (!context.signal.aborted) await sleep(60_000, context);
}

const NOW = BigInt(Date.now());

export const accessCalls: Partial<ServiceImpl<typeof AccessService>> = {
  checkAccess: ({ principal, permission, resource }) =>
    principal === ''
      ? { allowed: true }
      : {
          allowed: false,
          why: `${principal} does not have permission ${permission} on ${resource}; the smallest sufficient grant is \`meridian grant create ${principal} publisher ${resource}\``,
          smallestRole: 'publisher',
        },
  listTenants: () => ({ tenants: ['default', 'shop', 'system'].map((name) => ({ name })) }),
  listServiceAccounts: () => ({
    serviceAccounts: [{ name: 'service:billing', description: 'sends invoices', createdAtMs: CREATED }],
  }),
  listApiKeys: () => ({
    keys: [
      { id: '56b8400944f86612', principal: 'user:ada@example.com', createdAtMs: CREATED, lastUsedMs: NOW },
      {
        id: 'efb1dc60cafe3809',
        principal: 'service:billing',
        createdAtMs: CREATED,
        expiresAtMs: NOW + 7_000_000_000n,
      },
    ],
  }),
  createApiKey: ({ principal, expiresAtMs }) => ({
    key: { id: 'efb1dc60cafe3810', principal, createdAtMs: NOW, expiresAtMs },
    secret: 'mk_efb1dc60cafe3810_00000000000000000000000000000000',
  }),
  listGrants: () => ({
    grants: [
      { principal: 'user:ada@example.com', role: 'owner', resource: 'cluster' },
      { principal: 'service:billing', role: 'publisher', resource: 'default/orders*' },
    ],
  }),
  createTenant: () => ({ created: true }),
  createGrant: () => ({ created: true }),
  deleteGrant: () => ({ deleted: true }),
};
