// Checks consumers, groups and workers against the in-memory server.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import { create, fromBinary, toBinary } from '@bufbuild/protobuf';
import { connectWith } from '../src/client.js';
import { unreachable } from '../src/errors.js';
import { SubscribeRequestSchema, SubscribeResponseSchema } from '../src/gen/meridian/v1/events_pb.js';
import { SettleRequestSchema } from '../src/gen/meridian/v1/queues_pb.js';
import { type Gap, type Job, jsonSchema, type MeridianError, RejectJob, RetryJob } from '../src/index.js';
import type { CallListener } from '../src/net/transport.js';
import { Timer } from '../src/time.js';
import { block, collect, setUp, until } from './support.js';

const textOf = (events: { value: Buffer | null }[]) => events.map(({ value }) => String(value));

test('a consumer reports a gap, and resumes after a broken connection', async (t) => {
  const { client, server, control, fill } = await setUp(t);
  await fill('a');
  const [listeners, gaps, seen] = [[] as CallListener[], [] as Gap[], [] as string[]];
  control.fault = (method, _, listener) => method === 'Subscribe' && listeners.push(listener) < 0;
  for await (const { value } of client.consumer('s', { onGap: (gap) => void gaps.push(gap) })) {
    if (seen.push(String(value)) > 1) break;
    const gap = { lane: server.stream({ stream: 's' }).lane(0), first: 1n, next: 2n };
    listeners[0]!.onMessage(
      Buffer.from(
        toBinary(SubscribeResponseSchema, create(SubscribeResponseSchema, { response: { case: 'gap', value: gap } })),
      ),
    );
    listeners[0]!.onEnd(unreachable('dropped'));
    listeners[0]!.onMessage = () => undefined;
    await fill('b', 'c');
  }
  assert.deepEqual([seen, gaps.map(({ first }) => first)], [['a', 'c'], [1n]]);
});

test('a consumer reconnects with its initial purge generation', async (t) => {
  const { client, control, fill } = await setUp(t);
  await fill('a');
  const generations: bigint[] = [];
  control.fault = (method, message, listener) => {
    if (method !== 'Subscribe') return false;
    const { request } = fromBinary(SubscribeRequestSchema, message);
    if (request.case !== 'start' || generations.push(request.value.initialPurgeGeneration) > 1) return false;
    const deliver = listener.onMessage.bind(listener);
    listener.onMessage = (bytes) => {
      const first = fromBinary(SubscribeResponseSchema, bytes);
      if (first.response.case !== 'started') return;
      first.response.value.initialPurgeGeneration = 7n;
      deliver(Buffer.from(toBinary(SubscribeResponseSchema, first)));
      listener.onEnd(unreachable('dropped'));
    };
    return false;
  };
  await collect(client.consumer('s'), 1);
  assert.deepEqual(generations, [0n, 7n]);
});

test('a stream has one partition by default', async (t) => {
  const { client } = await setUp(t);
  assert.equal((await client.admin.createStream('new')).settings?.partitions, 1);
});

test('an ordered stream keeps its home in an update, and its events have stream offsets', async (t) => {
  const { client } = await setUp(t);
  await client.admin.createStream('ordered', { home: { globalOrder: true } });
  assert.ok((await client.admin.updateStream('ordered', { retentionMs: 60_000n })).settings?.home?.globalOrder);
  const publisher = await client.publisher('ordered');
  await publisher.publish({ value: 'a' });
  const [event] = await collect(client.consumer('ordered', { untilCaughtUp: true }));
  assert.equal(event?.streamOffset, 0n);
});

test('invalid start positions are rejected', async (t) => {
  const { client } = await setUp(t);
  assert.throws(() => client.consumer('s', { from: { cursor: 'nonsense' } }), { reason: 'BAD_CURSOR' });
  for (const from of ['latest', new Date(NaN), 5, null]) {
    assert.throws(() => client.consumer('s', { from: from as Date }), { reason: 'BAD_SETTINGS' });
  }
});

test('an event whose iteration throws is redelivered, and earlier ones are not', async (t) => {
  const { client, fill } = await setUp(t);
  await fill('a', 'b');
  const member = client.groupConsumer('s', 'g');
  await assert.rejects(async () => {
    for await (const { value } of member) if (String(value) === 'b') throw new Error('failed');
  }, /failed/);
  await assert.rejects(collect(member), { reason: 'CLOSED' });
  assert.deepEqual(textOf(await collect(client.groupConsumer('s', 'g'), 1)), ['b']);
});

test('a member rejects an overlapping next(), which would commit an event that nobody has seen', async (t) => {
  const { client, fill } = await setUp(t);
  const events = client.groupConsumer('s', 'g')[Symbol.asyncIterator]();
  const pending = events.next();
  const overlapping = assert.rejects(events.next(), { reason: 'INVALID_ARGUMENT' });
  await fill('a', 'b');
  await overlapping;
  assert.deepEqual(textOf([(await pending).value!, (await events.next()).value!]), ['a', 'b']);
  await events.return();
});

test('members share partitions without repeats, and commit when the client closes', async (t) => {
  const { client, server, fill } = await setUp(t, 4);
  const keys = Array.from({ length: 40 }, (_, n) => String(n));
  const seen: string[] = [];
  const join = () => {
    const member = client.groupConsumer('s', 'g');
    const done = (async () => {
      for await (const { value } of member) seen.push(String(value));
    })();
    return { member, done };
  };
  await fill(...keys.slice(0, 20));
  const first = join();
  await until(() => seen.length === 20);
  const second = join();
  await until(() => first.member.partitions.length === 2 && second.member.partitions.length === 2);
  await fill(...keys.slice(20));
  await until(() => seen.length >= 40);
  await Promise.all([client.close(), first.done, second.done]);
  assert.deepEqual(seen.sort(), keys.sort());
  const { groups, end } = server.stream({ stream: 's' });
  assert.deepEqual(groups.get('g')!.committed, end);
});

test('with manualCommit, only commit stores offsets', async (t) => {
  const { client, fill } = await setUp(t);
  await fill('a', 'b', 'c');
  const member = client.groupConsumer('s', 'g', { manualCommit: true });
  for await (const { offset } of member) {
    if (offset === 0n) await member.commit();
    if (offset === 2n) break;
  }
  assert.deepEqual(textOf(await collect(client.groupConsumer('s', 'g'), 1)), ['b']);
});

for (const cause of ['a blocked event loop', 'an hour of sleep', 'a stuck handler']) {
  test(`after ${cause}, a member rejoins before it delivers a buffered event`, async (t) => {
    const { client, control, fill } = await setUp(t);
    await fill('a', 'b');
    const [log, realNow] = [[] as string[], Date.now];
    const maxHandlingMs = cause === 'a stuck handler' ? 1000 : undefined;
    const sessionTimeoutMs = cause === 'a blocked event loop' ? 2000 : 60_000;
    const member = client.groupConsumer('s', 'g', {
      sessionTimeoutMs,
      maxHandlingMs,
      commitIntervalMs: 60_000,
      onLost: () => void log.push('lost'),
    });
    for await (const { value, mayBeRepeated } of member) {
      if (log.push(`${String(value)} ${String(mayBeRepeated)}`) > 1) break;
      if (cause === 'a blocked event loop') block(sessionTimeoutMs);
      else if (cause === 'an hour of sleep') t.mock.method(Date, 'now', () => realNow() + 3_600_000);
      else await until(() => control.warnings.length > 0);
    }
    assert.deepEqual(log, ['a false', 'lost', 'a true']);
  });
}

test('synchronous processing of buffered events does not starve the event loop', async (t) => {
  const { client, fill } = await setUp(t);
  await fill('a', 'b');
  let hasRun = false;
  for await (const { offset } of client.groupConsumer('s', 'g')) {
    if (offset === 1n) {
      assert.ok(hasRun);
      break;
    }
    setImmediate(() => (hasRun = true));
    block(30);
  }
});

test('a pause of the process does not expire a timeout', async () => {
  const timer = new Timer(1100);
  const turn = new Promise((resolve) => setTimeout(resolve, 1050));
  block(1200);
  await turn;
  assert.ok(!timer.expired);
  await until(() => timer.expired);
});

test("a handler's result decides the event's fate", async (t) => {
  const { client, server, control, values, fill } = await setUp(t);
  await client.admin.putQueue('s', 'q', { maxTries: 2 });
  await fill('ok', 'throws', 'rejects', 'later', 'undefined');
  const [tries, delays] = [[] as string[], [] as unknown[]];
  control.fault = (method, message) => {
    for (const { outcome } of method === 'Settle' ? fromBinary(SettleRequestSchema, message).settlements : []) {
      if (outcome.case === 'giveBack' && outcome.value.reason === 'later') delays.push(outcome.value.delayMs);
    }
    return false;
  };
  const errors = new Map<string, unknown>([
    ['throws', new Error('é'.repeat(2000))],
    ['rejects', new RejectJob()],
    ['undefined', undefined],
  ]);
  const done = client.work('s', 'q', (job) => {
    const value = String(job.value);
    tries.push(value);
    if (value === 'later' && job.tries === 1) throw new RetryJob('later', Infinity);
    if (errors.has(value)) throw errors.get(value);
  });
  await until(() => tries.length === 8 && server.streams.get('s.q.dead')?.entries.length === 3);
  await Promise.all([client.close(), done]);
  assert.deepEqual(
    [values('s.q.dead').sort(), delays, control.warnings.length],
    [['rejects', 'throws', 'undefined'], [900_000n], 6],
  );
  assert.match(control.warnings.join('\n'), /^attempt 2 at .* of stream s failed in queue q: .*\n +at /m);
});

test('a worker limits concurrency, extends leases and finishes its handlers when it stops', async (t) => {
  const { client, server, control, fill } = await setUp(t);
  await fill('a', 'b', 'c');
  const [stop, release, jobs] = [new AbortController(), new AbortController(), [] as Job[]];
  let isExtended = false;
  control.fault = (method) => (isExtended ||= method === 'Settle') && false;
  const handle = (job: Job) => jobs.push(job) && once(release.signal, 'abort');
  const done = client.work('s', 'q', handle, { concurrency: 2, leaseMs: 3000, signal: stop.signal });
  await until(() => isExtended);
  stop.abort();
  release.abort();
  await done;
  const queue = server.stream({ stream: 's' }).queues.get('q')!;
  assert.deepEqual([textOf(jobs), queue.leased.size, queue.waiting.length], [['a', 'b'], 0, 1]);
});

for (const reason of ['HANDLING_TOO_LONG', 'LEASE_LOST']) {
  test(`a job's signal aborts with ${reason}`, async (t) => {
    const { client, fill } = await setUp(t);
    await fill('a');
    const [stop, realNow] = [new AbortController(), Date.now];
    let seen: unknown;
    const handle = async ({ signal }: Job) => {
      if (reason === 'LEASE_LOST') t.mock.method(Date, 'now', () => realNow() + 60_000);
      await once(signal, 'abort');
      seen = (signal.reason as MeridianError).reason;
      stop.abort();
    };
    await client.work('s', 'q', handle, {
      signal: stop.signal,
      maxHandlingMs: reason === 'LEASE_LOST' ? undefined : 1000,
    });
    assert.equal(seen, reason);
  });
}

test('a worker gives back an event whose response waited for longer than its lease', async (t) => {
  const { client, control, fill } = await setUp(t);
  await fill('a');
  const [stop, realNow, log] = [new AbortController(), Date.now, [] as string[]];
  control.fault = (method) => {
    if (method === 'Receive' && log.length === 0) t.mock.method(Date, 'now', () => realNow() + 3_600_000);
    if (method === 'Receive' || method === 'Settle') log.push(method);
    return false;
  };
  const handle = ({ tries }: Job) => {
    log.push(`attempt ${tries}`);
    stop.abort();
  };
  await client.work('s', 'q', handle, { signal: stop.signal, concurrency: 1 });
  assert.deepEqual(
    log.filter((entry) => entry !== 'Receive'),
    ['Settle', 'attempt 1', 'Settle'],
  );
});

test('an undecodable event is never skipped silently', async (t) => {
  const { client, server, fill } = await setUp(t);
  const schema = jsonSchema<{ n: number }>({ type: 'object' });
  await fill('\0\0\0\0\x09{}', '\0', 'not JSON');
  const publisher = await client.publisher('s', { schema });
  await Promise.all([publisher.publish({ value: { n: 1 } }), publisher.publish({ value: null })]);
  const strict = client.consumer('s', { schema });
  for (let again = 0; again < 2; again++)
    await assert.rejects(collect(strict), { reason: 'UNDECODABLE', message: /offset 0/ });
  const skipped: unknown[] = [];
  const events = await collect(
    client.groupConsumer('s', 'g', { schema, onUndecodable: (error) => void skipped.push(error) }),
    2,
  );
  assert.deepEqual([events.map(({ value }) => value), skipped.length], [[{ n: 1 }, null], 3]);
  const done = client.work('s', 'q', () => 0, { schema });
  await until(() => server.streams.get('s.q.dead')?.entries.length === 3);
  await Promise.all([client.close(), done]);
});

test('a client reports its fallback from the first endpoint, and accepts unlimited timeouts', async (t) => {
  const inner = (await setUp(t)).server.transport();
  const sources = new Set<string | undefined>();
  const open: typeof inner.open = (endpoint, method, listener, metadata) => {
    if (method.name === 'PutQueue') sources.add(metadata?.fallbackFrom);
    if (endpoint === 'memory') return inner.open(endpoint, method, listener);
    queueMicrotask(() => listener.onEnd(unreachable('the node is down')));
    return { send: () => undefined, cancel: () => undefined };
  };
  const client = await connectWith({ isRemote: false, open, close: () => inner.close() }, ['down:1', 'memory'], {});
  t.after(() => client.close());
  await client.admin.putQueue('s', 'q', {});
  assert.deepEqual([...sources], ['down:1']);
  await (await client.publisher('s', { progressTimeoutMs: Infinity })).publish({ value: 'a' });
});
