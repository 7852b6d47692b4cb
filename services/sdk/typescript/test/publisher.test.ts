// Checks the publisher against the in-memory server: retries, changes of the stream, bad input and process exit.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { create, fromBinary, toBinary } from '@bufbuild/protobuf';
import { context, trace } from '@opentelemetry/api';
import { AsyncLocalStorageContextManager } from '@opentelemetry/context-async-hooks';
import { unreachable } from '../src/errors.js';
import { PublishBatchesRequestSchema, PublishBatchesResponseSchema } from '../src/gen/meridian/v1/events_pb.js';
import { header, type NewEvent, partitionForKey, spanOf } from '../src/index.js';
import { keyOf } from '../src/testing/state.js';
import { collect, type Fault, setUp, start, until } from './support.js';

type Step = 'drop' | 'pass' | { reason: string; code?: number; metadata?: Record<string, string> };

/** Applies one step to each publish request, and records the requests' batches. */
function script(batches: Buffer[], ...steps: Step[]): Fault {
  return (method, message, listener) => {
    if (method !== 'PublishBatches') return false;
    const { requestId, batch } = fromBinary(PublishBatchesRequestSchema, message);
    const step = steps[batches.push(Buffer.from(batch)) - 1] ?? 'pass';
    if (step === 'pass') return false;
    const response = create(PublishBatchesResponseSchema, {
      requestId,
      result: { case: 'error', value: step === 'drop' ? {} : step },
    });
    if (step === 'drop') setImmediate(() => listener.onEnd(unreachable('dropped')));
    else setImmediate(() => listener.onMessage(Buffer.from(toBinary(PublishBatchesResponseSchema, response))));
    return true;
  };
}

test('a batch is resent unchanged, and later events stay behind it', async (t) => {
  const { client, control, values } = await setUp(t);
  const [publisher, batches] = [await client.publisher('s'), [] as Buffer[]];
  control.fault = script(batches, 'drop', { reason: 'NOT_LEADER', code: 14 });
  void publisher.publish({ value: 'a' });
  await until(() => batches.length > 0);
  assert.equal((await publisher.publish({ value: 'b' })).offset, 1n);
  assert.deepEqual(
    [batches[1], batches[2], batches[3]!.readInt32BE(53), values()],
    [batches[0], batches[0], 1, ['a', 'b']],
  );
});

test('events stay intact when batches reuse their buffers', async (t) => {
  const { client, values } = await setUp(t);
  const publisher = await client.publisher('s', { batchBytes: 1000, memoryBytes: 8000 });
  const all = Array.from({ length: 200 }, (_, n) => `${n},`.repeat(n % 50 ? n % 70 : 500));
  for (const value of all) {
    await publisher.ready();
    void publisher.publish({ value });
  }
  await publisher.flush();
  assert.deepEqual(values(), all);
});

test('a failure says whether an earlier attempt may have stored the event', async (t) => {
  const { client, control } = await setUp(t);
  const [publisher, batches] = [await client.publisher('s'), [] as Buffer[]];
  control.fault = script(batches, { reason: 'PERMISSION_DENIED' }, 'drop', { reason: 'PERMISSION_DENIED' });
  await assert.rejects(publisher.publish({ value: 'a' }), { reason: 'PERMISSION_DENIED', mayBeStored: false });
  await assert.rejects(publisher.publish({ value: 'b' }), { reason: 'PERMISSION_DENIED', mayBeStored: true });
  await publisher.publish({ value: 'c' });
  assert.equal(new Set(batches.map((batch) => batch.readBigInt64BE(43))).size, 3, 'each failure ends the session');
  await publisher.close();
});

test('an expired producer starts a new session, and fails only the events in doubt', async (t) => {
  const { client, control, values } = await setUp(t);
  const [publisher, batches] = [await client.publisher('s'), [] as Buffer[]];
  const expired = { reason: 'PRODUCER_EXPIRED' };
  control.fault = script(batches, 'drop', expired, expired, expired, expired);
  const inDoubt = publisher.publish({ value: 'a' });
  await until(() => batches.length > 2);
  const later = publisher.publish({ value: 'b' });
  const realNow = Date.now;
  t.mock.method(Date, 'now', () => realNow() + 60_000);
  await assert.rejects(inDoubt, { reason: 'PRODUCER_EXPIRED', mayBeStored: true });
  await later;
  assert.deepEqual(values(), ['b']);
});

test('an event that violates the contract fails alone', async (t) => {
  const { client, control, values } = await setUp(t);
  const publisher = await client.publisher('s');
  control.fault = script([], { reason: 'BAD_BATCH', metadata: { event_index: '1' } });
  const results = await Promise.allSettled(['a', 'b', 'c', 'd'].map((value) => publisher.publish({ value })));
  assert.deepEqual([results[1]!.status, values(), publisher.pending], ['rejected', ['a', 'c', 'd'], 0]);
});

test('pending events follow added partitions and a recreated stream', async (t) => {
  const { client } = await setUp(t, 2);
  const publisher = await client.publisher('s');
  const keys = Array.from({ length: 20 }, (_, n) => `key-${n}`);
  const partitions = () =>
    Promise.all(keys.map(async (key) => (await publisher.publish({ key, value: '' })).lane.partition));
  await client.admin.updateStream('s', { partitions: 7 });
  assert.deepEqual(
    await partitions(),
    keys.map((key) => partitionForKey(key, 7)),
  );
  await client.admin.deleteStream('s');
  await client.admin.createStream('s', { partitions: 3 });
  const pinned = publisher.publish({ value: '', partition: 6 });
  const failed = assert.rejects(pinned, { reason: 'STREAM_RECREATED', mayBeStored: false });
  assert.deepEqual(
    await partitions(),
    keys.map((key) => partitionForKey(key, 3)),
  );
  await failed;
});

test('a batch in doubt is abandoned before it is repartitioned', async (t) => {
  const { client, control, values } = await setUp(t);
  const [publisher, batches, terms] = [await client.publisher('s'), [] as Buffer[], [] as number[]];
  await client.admin.updateStream('s', { partitions: 2 });
  const reason = 'PARTITIONS_CHANGED';
  const fault = script(batches, { reason, metadata: { partitions: '2', abandon_term: '3' } }, 'drop', { reason });
  control.fault = (method, message, listener) => {
    if (method === 'PublishBatches') terms.push(fromBinary(PublishBatchesRequestSchema, message).abandonTerm);
    return fault(method, message, listener);
  };
  await publisher.publish({ key: 'k', value: 'a' });
  assert.deepEqual([terms, batches[2], values()], [[0, 3, 3, 0], batches[0], ['a']]);
  assert.notEqual(batches[3]!.readBigInt64BE(43), batches[0]!.readBigInt64BE(43), 'the session has ended');
});

test('invalid events fail with a clear error, and the publisher stays usable', async (t) => {
  const { client } = await setUp(t);
  const publisher = await client.publisher('s');
  const cases: [unknown, RegExp][] = [
    [undefined, /has no value/],
    ['text', /has no value/],
    [{ value: undefined }, /has no value/],
    [{ value: { a: 1 } }, /invalid value of type object/],
    [{ value: '', key: 17 }, /invalid key of type number/],
    [{ value: '', headers: { a: undefined } }, /header a of type undefined/],
    [{ value: '', headers: 'a' }, /invalid headers/],
    [{ value: '', timestamp: new Date(NaN) }, /invalid timestamp/],
    [{ value: '', partition: 1 }, /invalid partition 1/],
    [{ value: Buffer.alloc(2 << 20) }, /the limit is 1048576/],
  ];
  for (const [event, message] of cases)
    await assert.rejects(publisher.publish(event as NewEvent), { message, mayBeStored: false });
  const reused = Buffer.from('before');
  const ack = publisher.publish({
    key: 'ключ',
    value: reused,
    headers: [
      ['заголовок', '✓'],
      ['none', null],
    ],
  });
  reused.fill(0);
  await ack;
  const [event] = await collect(client.consumer('s'), 1);
  assert.deepEqual([event!.key, event!.value, header(event!, 'заголовок'), header(event!, 'none')].map(String), [
    'ключ',
    'before',
    '✓',
    'null',
  ]);
  await publisher.close();
});

test('offsets above 2^53 are exact', async (t) => {
  const { client, server, fill } = await setUp(t);
  const base = 2n ** 53n + 1n;
  server.stream({ stream: 's' }).end.advance(keyOf(0), base);
  const publisher = await client.publisher('s');
  const acks = await Promise.all(['a', 'b'].map((value) => publisher.publish({ value })));
  assert.deepEqual(
    acks.map(({ offset }) => offset),
    [base, base + 1n],
  );
  const consumer = client.consumer('s');
  await collect(consumer, 1);
  assert.equal((await collect(client.consumer('s', { from: { cursor: consumer.cursor } }), 1))[0]!.offset, base + 1n);
  await fill('c');
  await collect(client.groupConsumer('s', 'g'), 3);
  assert.equal((await collect(client.groupConsumer('s', 'g'), 1))[0]!.offset, base + 2n);
});

test('a failure that nobody awaits is logged and thrown by flush, once', async (t) => {
  const { client, server, control } = await setUp(t);
  const publisher = await client.publisher('s');
  server.publishError = { reason: 'QUOTA_USED_UP', message: 'full' };
  void publisher.publish({ value: 'a' });
  void publisher.publish({ value: 'b' });
  await assert.rejects(publisher.flush(), { reason: 'QUOTA_USED_UP', message: /^2 events/ });
  await publisher.flush();
  assert.equal(control.warnings.length, 1);
  void publisher.publish({ value: 'c' });
  await assert.rejects(client.close(), { reason: 'QUOTA_USED_UP' });
});

test('memory and waiting are bounded while the cluster is silent', async (t) => {
  const { client, control } = await setUp(t);
  control.fault = (method) => method === 'PublishBatches';
  const publisher = await client.publisher('s', { memoryBytes: 1000 });
  const first = publisher.publish({ value: Buffer.alloc(8000) });
  await assert.rejects(publisher.publish({ value: '' }), { reason: 'BUFFER_FULL' });
  await assert.rejects(publisher.ready({ signal: AbortSignal.timeout(10) }), { name: 'TimeoutError' });
  await Promise.all([assert.rejects(first, { reason: 'CLOSED' }), publisher.close({ timeoutMs: 1 })]);

  const impatient = await client.publisher('s', { progressTimeoutMs: 1500 });
  await assert.rejects(impatient.publish({ value: '' }), { reason: 'UNREACHABLE', mayBeStored: true });
  control.fault = undefined;
  await impatient.publish({ value: '' });
});

test('a closed client says so', async (t) => {
  const { client } = await setUp(t);
  const [publisher, consumer, member] = [
    await client.publisher('s'),
    client.consumer('s'),
    client.groupConsumer('s', 'g'),
  ];
  await Promise.all([client.close(), client.close()]);
  const uses = [
    publisher.publish({ value: '' }),
    client.publisher('s'),
    client.admin.listStreams(),
    collect(consumer),
    collect(member),
    client.work('s', 'q', () => 0),
  ];
  await Promise.all(uses.map((use) => assert.rejects(use, { reason: 'CLOSED' })));
});

test('the trace context travels from the publisher to a queue handler', async (t) => {
  const { client } = await setUp(t);
  context.setGlobalContextManager(new AsyncLocalStorageContextManager());
  const span = { traceId: '4bf92f3577b34da6a3ce929d0e0e4736', spanId: '00f067aa0ba902b7', traceFlags: 1 };
  const publisher = await client.publisher('s');
  await context.with(trace.setSpanContext(context.active(), span), () => publisher.publish({ value: '' }));
  const [stop, seen] = [new AbortController(), [] as unknown[]];
  await client.work(
    's',
    'q',
    (job) => {
      seen.push(trace.getSpanContext(context.active())?.spanId, spanOf(job)?.traceId);
      stop.abort();
    },
    { signal: stop.signal },
  );
  assert.deepEqual(seen, [span.spanId, span.traceId]);
});

test('process.exit reports unacknowledged events', async () => {
  const source = `const { FakeBus } = require('@meridian/client/testing');
    new FakeBus({ s: 1 }).connect().then((client) => client.publisher('s')).then((publisher) => {
      publisher.publish({ value: 'a' });
      process.exit();
    });`;
  const run = start(process.execPath, ['--input-type=commonjs', '-e', source]);
  await run.exited;
  assert.match(run.stderr, /exiting with 1 unacknowledged events of stream s/);
});
