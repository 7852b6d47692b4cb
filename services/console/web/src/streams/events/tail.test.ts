import { create, type MessageInitShape } from '@bufbuild/protobuf';
import { Code, ConnectError, createClient, createRouterTransport } from '@connectrpc/connect';
import { expect, test, vi } from 'vitest';
import { LaneSchema } from '../../gen/meridian/v1/common_pb';
import {
  EventService,
  StoredEventSchema,
  SubscribeResponseSchema,
  type SubscribeStart,
} from '../../gen/meridian/v1/events_pb';
import { type From, latestFrom } from './from';
import type { EventItem } from './item';
import { Reading } from './reading';
import { Tail } from './tail';

const bytes = (text: string) => new TextEncoder().encode(text);
const lane = { partition: 0, origin: { region: 1, incarnation: 1 } };

function answer(response: MessageInitShape<typeof SubscribeResponseSchema>['response']) {
  return create(SubscribeResponseSchema, { response });
}

function some(first: number, last: number) {
  const events = Array.from({ length: last - first + 1 }, (_, at) => ({
    offset: BigInt(first + at),
    value: bytes(`v${first + at}`),
  }));
  return answer({ case: 'events', value: { lane, hlc: 5n << 16n, events } });
}

const mark = (cursor: number) =>
  answer({ case: 'mark', value: { cursor: Uint8Array.of(cursor), caughtUp: true } });
const started = answer({ case: 'started', value: { cursor: Uint8Array.of(1) } });

type Told = (ReturnType<typeof answer> | ConnectError)[];

/** A node that gives one list after the other, then nothing more; an error where one is in it. */
function node(...lists: Told[]) {
  return nodeRead({ at: 'end' }, false, lists);
}

function nodeRead(from: From, isLatest: boolean, lists: Told[]) {
  const asked: SubscribeStart[] = [];
  const transport = createRouterTransport(({ rpc }) => {
    rpc(EventService.method.read, async function* (start, { signal }) {
      asked.push(start);
      for (const one of lists.shift() ?? []) {
        if (one instanceof ConnectError) throw one;
        yield one;
      }
      await new Promise((resolve) => signal.addEventListener('abort', resolve));
    });
  });
  const reading = new Reading(
    createClient(EventService, transport),
    { tenant: 'default', stream: 's' },
    from,
    isLatest,
  );
  return { asked, tail: new Tail(reading, (region) => `r${region}`) };
}

/** However slow the machine is. */
vi.setConfig({ testTimeout: 60_000 });
const until = (is: () => void) => vi.waitFor(is, { timeout: 30_000 });
const offsets = (tail: Tail) => tail.shown().items.map((item) => Number((item as EventItem).event.offset));

test('a pause and a broken line lose nothing and repeat nothing', async () => {
  const broken = new ConnectError('it restarts', Code.Unavailable);
  const { asked, tail } = node(
    [started, some(0, 2), mark(2), some(3, 4)],
    [started, some(3, 5), broken],
    [started, some(3, 6)],
  );
  tail.run();
  await until(() => expect(offsets(tail)).toEqual([4, 3, 2, 1, 0]));
  tail.pause();
  expect(tail.shown().phase).toBe('paused');
  tail.run();
  await until(() => expect(offsets(tail)).toEqual([6, 5, 4, 3, 2, 1, 0]));
  tail.pause();
  expect(asked.map(({ from }) => from.case)).toEqual(['latest', 'cursor', 'cursor']);
  expect(asked.map(({ from }) => from.value).slice(1)).toEqual([Uint8Array.of(2), Uint8Array.of(2)]);
});

test('what asking again would not change ends it, and says why', async () => {
  const { tail } = node([new ConnectError('no', Code.PermissionDenied)]);
  tail.run();
  await until(() => expect(tail.shown().phase).toBe('ended'));
  expect(tail.shown().error).toBeInstanceOf(ConnectError);
});

test('the latest of each key is asked for again after a pause', async () => {
  const begun = answer({ case: 'started', value: { cursor: Uint8Array.of(1), latestByKey: true } });
  const { asked, tail } = nodeRead({ at: 'start' }, true, [
    [begun, some(4, 4), mark(2)],
    [begun, some(9, 9)],
  ]);
  tail.run();
  await until(() => expect(tail.shown().isCaughtUp).toBe(true));
  tail.pause();
  tail.run();
  await until(() => expect(offsets(tail)).toEqual([9, 4]));
  tail.pause();
  expect(asked.map(({ from, latestByKey }) => [from.case, latestByKey])).toEqual([
    ['earliest', true],
    ['cursor', true],
  ]);
});

test('what an older node gives is not shown as the latest of each key', async () => {
  const { tail } = nodeRead({ at: 'start' }, true, [[started, some(0, 2)]]);
  tail.run();
  await until(() => expect(tail.shown().phase).toBe('ended'));
  expect([tail.shown().read, ConnectError.from(tail.shown().error).code]).toEqual([0, Code.Unimplemented]);
});

test('the latest of each key is read from the start or a cursor', () => {
  const cursor = 'A'.repeat(28);
  for (const from of ['end', '-5m', '2024-03-04', 'start', '?']) expect(latestFrom(from), from).toBe('start');
  expect(latestFrom(cursor)).toBe(cursor);
});

test('a filter says what it left out, and gives back what is still held', async () => {
  const { tail } = node([started, some(0, 9)], [started, some(10, 19)]);
  tail.run();
  await until(() => expect(tail.shown().read).toBe(10));
  tail.filter({ text: '7' });
  expect(offsets(tail)).toEqual([7]);
  tail.pause();
  tail.run();
  await until(() => expect(tail.shown().read).toBe(20));
  await until(() => expect(tail.shown().unmatched).toBe(18));
  tail.filter({});
  expect(tail.shown().unmatched).toBe(9);
  expect(offsets(tail)).toEqual([17, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0]);
  tail.pause();
});

test('however many come, the newest are held, each with its own bytes', () => {
  const { tail } = node();
  // As in a message, all bytes are parts of one piece.
  const piece = bytes('0123456789');
  for (let first = 0; first < 12_000; first += 1000) {
    const events = Array.from({ length: 1000 }, (_, at) =>
      create(StoredEventSchema, { offset: BigInt(first + at), value: piece.subarray(2, 4) }),
    );
    tail.events(events, { lane: create(LaneSchema, lane), hlc: 5n << 16n });
  }
  // It tells at once.
  tail.filter({});
  expect([tail.shown().items.length, tail.shown().read, tail.shown().dropped]).toEqual([5000, 12_000, 7000]);
  const { event } = tail.shown().items[0] as EventItem;
  expect([event.offset, event.value?.buffer.byteLength]).toEqual([11_999n, 2]);
});
