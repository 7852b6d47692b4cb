import { create } from '@bufbuild/protobuf';
import { createRouterTransport } from '@connectrpc/connect';
import { expect, test } from 'vitest';
import { ClusterService, LaneEndsSchema } from '../../gen/meridian/v1/cluster_pb';
import { EventService, SubscribeResponseSchema } from '../../gen/meridian/v1/events_pb';
import { decodeCursor } from '../trim/cursor';
import { recentOffsets, recentStart } from './recent';

function offsets(...lanes: (readonly [start: bigint, end: bigint, bytes?: bigint])[]): bigint[] {
  const ends = lanes.map(([start, end, bytes = 100n], partition) =>
    create(LaneEndsSchema, { lane: { partition }, start, end, bytes }),
  );
  return [...recentOffsets(ends).values()];
}

test('starts 100 events before the end of each lane, but not before its first retained event', () => {
  expect(offsets([0n, 1000n], [0n, 3n], [990n, 1000n], [7n, 7n])).toEqual([900n, 0n, 990n, 7n]);
});

test('reads fewer events of each lane if there are many lanes or the events are large', () => {
  const lanes = (count: number) => Array.from({ length: count }, () => [0n, 1000n] as const);
  expect(offsets(...lanes(200))[0]).toBe(990n);
  expect(offsets(...lanes(3000))[0]).toBe(998n);
  expect(offsets([0n, 1000n, 1000n << 20n])).toEqual([996n]);
});

test.each([
  { name: 'a committed event', end: 1000n, lastEvent: 999n, expected: 900n },
  { name: '120 aborted events', end: 1000n, lastEvent: 878n, expected: 600n },
  { name: 'only aborted events', end: 1000n, lastEvent: -1n, expected: 0n },
  { name: 'the jump of a restore', end: 10_000_000_001_000n, lastEvent: 998n, expected: 600n },
])('finds the latest events of a lane that ends with $name', async ({ end, lastEvent, expected }) => {
  const lane = { partition: 0 };
  const transport = createRouterTransport(({ rpc }) => {
    rpc(ClusterService.method.listLanes, () => ({ streamId: 1n, lanes: [{ lane, end }] }));
    rpc(EventService.method.read, async function* ({ from }) {
      const first = from.case === 'cursor' ? decodeCursor(from.value).get(0n) : undefined;
      const events = (first ?? 0n) <= lastEvent ? [{ offset: lastEvent }] : [];
      yield create(SubscribeResponseSchema, { response: { case: 'events', value: { lane, events } } });
      yield create(SubscribeResponseSchema, { response: { case: 'mark', value: { caughtUp: true } } });
    });
  });
  const start = recentStart(transport, { tenant: 'default', stream: 's' });
  const cursor = await start.compute(new AbortController().signal);
  expect([decodeCursor(cursor).get(0n), start.isStreamEmpty]).toEqual([expected, false]);
});
