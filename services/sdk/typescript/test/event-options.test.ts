// Checks idempotency keys, filters and delivery times on the in-memory bus: retries, bad input and old nodes.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { create, fromBinary, toBinary } from '@bufbuild/protobuf';
import { MeridianError, unreachable } from '../src/errors.js';
import { codecOf } from '../src/format/batch.js';
import {
  PublishBatchesRequestSchema,
  PublishBatchesResponseSchema,
  PublishOnceRequestSchema,
} from '../src/gen/meridian/v1/events_pb.js';
import type { NewEvent } from '../src/index.js';
import { Delivery, FailureLog } from '../src/publish/delivery.js';
import { Outbox } from '../src/publish/outbox.js';
import { FakeBus } from '../src/testing/index.js';
import { checkEventOptions, FILTER, matches } from './event-options.js';
import { refuse, startGrpcNode } from './grpc-node.js';
import { collect, type Fault, setUp } from './support.js';

/** Fails the PublishOnce calls in turn, and records the keys of each. */
function failCalls(calls: string[][], ...errors: MeridianError[]): Fault {
  return (method, message, listener) => {
    if (method !== 'PublishOnce') return false;
    const { events } = fromBinary(PublishOnceRequestSchema, message);
    const error = errors[calls.push(events.map(({ idempotencyKey }) => idempotencyKey)) - 1];
    if (error) setImmediate(() => listener.onEnd(error));
    return error !== undefined;
  };
}

const once = (value: string) => ({ value, idempotencyKey: value });

test('the in-memory bus', async (t) => {
  const bus = new FakeBus();
  bus.defineFilter(FILTER, matches);
  bus.defineFilter('true', () => true);
  await using client = await bus.connect();
  await checkEventOptions(t, client);

  const stop = new AbortController();
  const working = client.work('delayed', 'q', () => stop.abort(), { signal: stop.signal });
  bus.advanceTime(3_600_000);
  await working;
  assert.equal((await client.admin.groupLag('delayed', 'q')).events, 0n);
});

test('a call is repeated after errors that leave its outcome open, and later events stay behind it', async (t) => {
  const { client, control, values } = await setUp(t);
  const [publisher, calls] = [await client.publisher('s'), [] as string[][]];
  control.fault = failCalls(calls, unreachable('dropped'), new MeridianError('INTERNAL', 'failed'));
  const value = Buffer.from('a');
  for (const event of [{ value, idempotencyKey: 'a' }, { value: 'b' }, once('c')]) void publisher.publish(event);
  value.fill('x');
  await publisher.flush();
  assert.deepEqual([calls, values(), publisher.pending], [[['a'], ['a'], ['a'], ['c']], ['a', 'b', 'c'], 0]);
});

test('an invalid event fails alone, and any other final error also fails the later events', async (t) => {
  const { client, control, values } = await setUp(t);
  const publisher = await client.publisher('s');
  control.fault = failCalls([], new MeridianError('BAD_BATCH', 'invalid', { details: { event_index: '1' } }));
  const results = await Promise.allSettled(['a', 'b', 'c'].map((value) => publisher.publish(once(value))));
  assert.deepEqual([results[1]!.status, values()], ['rejected', ['a', 'c']]);
  control.fault = failCalls([], unreachable('dropped'), new MeridianError('PERMISSION_DENIED', 'denied'));
  await Promise.all([
    assert.rejects(publisher.publish(once('d')), { reason: 'PERMISSION_DENIED', mayBeStored: true }),
    assert.rejects(publisher.publish({ value: 'e' }), { reason: 'PERMISSION_DENIED', mayBeStored: false }),
  ]);
});

test('calls have a size limit, and follow a recreated stream', async (t) => {
  const { client, control, values } = await setUp(t);
  const [publisher, calls] = [await client.publisher('s'), [] as string[][]];
  await client.admin.deleteStream('s');
  await client.admin.createStream('s', { partitions: 2 });
  control.fault = failCalls(calls);
  const value = Buffer.alloc(600 << 10);
  await Promise.all(['a', 'b'].map((idempotencyKey) => publisher.publish({ value, idempotencyKey, partition: 1 })));
  assert.deepEqual([calls, values().length], [[['a'], ['a'], ['b']], 2]);
});

test('a failover fails only the events in doubt, unless they may be repeated', async () => {
  const outbox = new Outbox(1n, 1, codecOf('none'), 1000, () => undefined);
  const add = (key: string) => {
    const delivery = new Delivery(new FailureLog('s', { warn: () => undefined }), undefined);
    outbox.add({ key: null, value: null, headers: [], timestamp: 0 }, delivery, key);
    return delivery;
  };
  const inDoubt = add('a');
  outbox.startPublishOnce();
  void add('b');
  const error = outbox.endPublishOnce([unreachable('dropped')], 0)!;
  outbox.switchRegion(error, true);
  assert.equal(outbox.pendingEvents, 2);
  outbox.switchRegion(error, false);
  await assert.rejects(inDoubt.then(), { mayBeStored: true });
  assert.deepEqual(
    outbox.startPublishOnce().map(({ idempotencyKey }) => idempotencyKey),
    ['b'],
  );
});

test('invalid keys, delivery times and filters fail locally', async (t) => {
  const { client, values } = await setUp(t);
  const publisher = await client.publisher('s');
  const keys = ['', 'é'.repeat(129), '\ud800', 17, null].map((idempotencyKey) => ({ idempotencyKey }));
  const times = [new Date(NaN), new Date(Date.now() + 31 * 86_400_000), 1].map((deliverAt) => ({ deliverAt }));
  for (const options of [...keys, ...times]) {
    const refusal = { reason: 'INVALID_ARGUMENT', message: /idempotencyKey|deliverAt/, mayBeStored: false };
    await assert.rejects(publisher.publish({ value: 'a', ...options } as NewEvent), refusal);
  }
  assert.deepEqual(values(), []);
  assert.throws(() => client.consumer('s', { filter: (() => true) as never }), { reason: 'BAD_SETTINGS' });
});

test('events that cannot be evaluated cause one warning, or become dead letters', async (t) => {
  const { server, client, control, values } = await setUp(t);
  server.filters.set(FILTER, matches);
  const publisher = await client.publisher('s');
  await Promise.all(['x', 'y', '2'].map((n) => publisher.publish({ value: n, headers: { n } })));
  assert.equal((await collect(client.groupConsumer('s', 'g', { filter: FILTER }), 1))[0]!.offset, 2n);
  assert.equal(control.warnings.length, 1);
  assert.match(control.warnings[0]!, /cannot evaluate the filter on offset 0 .* of stream s/);
  await client.admin.putQueue('s', 'q', {}, { filter: FILTER });
  const stop = new AbortController();
  await client.work('s', 'q', () => stop.abort(), { signal: stop.signal });
  assert.deepEqual(values('s.q.dead'), ['x', 'y']);
});

test('an old node refuses idempotency keys, and the filters of groups and queues', async (t) => {
  const node = await startGrpcNode(t);
  node.intercept = (stream, headers) =>
    /PublishOnce|CheckFilter/.test(headers[':path']!) && refuse(stream, { 'grpc-status': 12 });
  await using client = await node.connect();
  const tooOld = { reason: 'VERSION_UNSUPPORTED', message: /upgrade all nodes/ };
  await assert.rejects((await client.publisher('s')).publish(once('a')), { ...tooOld, mayBeStored: false });
  await assert.rejects(collect(client.groupConsumer('s', 'g', { filter: 'true' })), tooOld);
  await assert.rejects(client.admin.putQueue('s', 'q', {}, { filter: 'true' }), tooOld);
  await assert.rejects(client.admin.ensureQueue('s', 'q', {}, { filter: 'true' }), tooOld);
});

test('an old node refuses delivery times, and the filter of a consumer', async (t) => {
  const { client, control } = await setUp(t);
  control.fault = (method, message, listener) => {
    if (method === 'Subscribe') {
      const error = new MeridianError('INVALID_ARGUMENT', 'the first message of a subscription must be `start`');
      return Boolean(setImmediate(() => listener.onEnd(error)));
    }
    if (method !== 'PublishBatches' || fromBinary(PublishBatchesRequestSchema, message).batch.length > 0) return false;
    const response = create(PublishBatchesResponseSchema, {
      result: { case: 'error', value: { reason: 'BAD_BATCH' } },
    });
    return Boolean(
      setImmediate(() => listener.onMessage(Buffer.from(toBinary(PublishBatchesResponseSchema, response)))),
    );
  };
  const publisher = await client.publisher('s');
  await assert.rejects(publisher.publish({ value: 'a', deliverAt: new Date() }), { message: /too old for delivery/ });
  await assert.rejects(collect(client.consumer('s', { filter: 'true' })), { reason: 'VERSION_UNSUPPORTED' });
});
