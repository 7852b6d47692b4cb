// Checks idempotency keys, filters and delivery times. The same checks run on the in-memory bus and on a real node.

import assert from 'node:assert/strict';
import type { TestContext } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { type Client, type ConsumedEvent, type FilterFailure, header } from '../src/index.js';
import { collect, until } from './support.js';

export const FILTER = 'int(headers.n) > 1';

/** The meaning of {@link FILTER}. */
export const matches = (event: ConsumedEvent) => BigInt(String(header(event, 'n') ?? 0)) > 1n;

const valuesOf = (events: ConsumedEvent[]) => events.map(({ value }) => String(value));

export async function checkEventOptions(t: TestContext, client: Client): Promise<void> {
  const { admin } = client;
  const create = async (stream: string, ...numbers: string[]) => {
    await admin.createStream(stream, { partitions: 1 });
    const publisher = await client.publisher(stream);
    await Promise.all(numbers.map((n) => publisher.publish({ value: n, headers: { n } })));
    return publisher;
  };
  const untilLag = async (stream: string, events: bigint) => {
    for (let polls = 0; (await admin.groupLag(stream, 'g')).events !== events; polls++) {
      assert.ok(polls < 1000, `the group's lag has not reached ${events}`);
      await setTimeout(10);
    }
  };
  const takeJobs = async (stream: string, count: number) => {
    const [stop, jobs] = [new AbortController(), [] as { value: string; at: number }[]];
    const record = ({ value }: ConsumedEvent) => {
      if (jobs.push({ value: String(value), at: Date.now() }) === count) stop.abort();
    };
    await client.work(stream, 'q', record, { signal: stop.signal, concurrency: 1 });
    return jobs;
  };

  await t.test('a repeat is a duplicate, a reused key fails alone, and events keep their order', async () => {
    const publisher = await create('once');
    const first = await publisher.publish({ value: 'a', idempotencyKey: 'a' });
    const other = await client.publisher('once');
    const plain = other.publish({ value: 'b' });
    const repeat = other.publish({ value: 'a', idempotencyKey: 'a' });
    const reused = other.publish({ value: 'other', idempotencyKey: 'a' });
    void other.publish({ value: 'c', idempotencyKey: 'c' });
    void other.publish({ value: 'd' });
    await assert.rejects(reused, { reason: 'INVALID_ARGUMENT', mayBeStored: false });
    await other.flush();
    assert.deepEqual([first.duplicate, (await repeat).duplicate, (await plain).duplicate], [false, true, undefined]);
    assert.deepEqual([(await repeat).lane, (await repeat).offset], [first.lane, first.offset]);
    assert.deepEqual(valuesOf(await collect(client.consumer('once'), 4)), ['a', 'b', 'c', 'd']);
  });

  await t.test('a consumer gets the matching events, and a report of those that cannot be evaluated', async () => {
    await create('filtered', '1', '2', 'x', '3', '0');
    const failures: FilterFailure[] = [];
    const onFilterFailure = (failure: FilterFailure) => void failures.push(failure);
    const consumer = client.consumer('filtered', { filter: FILTER, onFilterFailure, untilCaughtUp: true });
    assert.deepEqual(valuesOf(await collect(consumer)), ['2', '3']);
    assert.deepEqual(
      failures.flatMap(({ offsets }) => offsets),
      [2n],
    );
    const rest = client.consumer('filtered', { from: { cursor: consumer.cursor }, untilCaughtUp: true });
    assert.deepEqual(await collect(rest), []);
    await assert.rejects(collect(client.consumer('filtered', { filter: '((' })), { reason: 'INVALID_ARGUMENT' });
  });

  await t.test('a group stores its filter, and commits although nothing matches', async () => {
    const publisher = await create('grouped', '0', '1');
    const member = client.groupConsumer('grouped', 'g', { filter: FILTER, commitIntervalMs: 10 });
    const received = collect(member);
    await until(() => member.partitions.length > 0);
    await untilLag('grouped', 0n);
    await member.close();
    assert.deepEqual(await received, []);
    await Promise.all(['1', '2'].map((n) => publisher.publish({ value: n, headers: { n } })));
    assert.deepEqual(valuesOf(await collect(client.groupConsumer('grouped', 'g'), 1)), ['2']);
    const other = client.groupConsumer('grouped', 'g', { filter: 'true' });
    await assert.rejects(collect(other), { reason: 'INVALID_ARGUMENT', message: /filter/ });
  });

  await t.test('a member with manual commits passes filtered events, but no uncommitted one', async () => {
    await create('manual', '0', '2', '1');
    await using member = client.groupConsumer('manual', 'g', {
      filter: FILTER,
      manualCommit: true,
      commitIntervalMs: 10,
    });
    const event = await member.receive();
    assert.equal(await member.receive({ timeoutMs: 100 }), undefined);
    assert.ok((await admin.groupLag('manual', 'g')).events >= 2n);
    await member.commitEvent(event!);
    await (await client.publisher('manual')).publish({ value: '0' });
    await untilLag('manual', 0n);
  });

  await t.test('a queue applies its filter, and keeps it unless it is replaced', async () => {
    await create('jobs', '1', '2');
    await admin.ensureQueue('jobs', 'q', {}, { filter: FILTER });
    await admin.putQueue('jobs', 'q', { maxTries: 2 });
    assert.equal((await takeJobs('jobs', 1))[0]!.value, '2');
    await admin.putQueue('jobs', 'q', {}, { filter: '' });
    assert.equal((await admin.getGroup('jobs', 'q')).filter, '');
  });

  await t.test('a job waits for its delivery time, and blocks no other', async () => {
    const publisher = await create('delayed');
    await admin.ensureQueue('delayed', 'q', {});
    const deliverAt = new Date(Date.now() + 500);
    void publisher.publish({ value: 'never', deliverAt: new Date(Date.now() + 3_600_000) });
    await publisher.publish({ value: 'soon', deliverAt, headers: { 'meridian-deliver-at': 'replaced' } });
    const [job] = await takeJobs('delayed', 1);
    assert.deepEqual([job!.value, job!.at >= deliverAt.getTime()], ['soon', true]);
    const [, event] = await collect(client.consumer('delayed'), 2);
    assert.deepEqual(event!.headers, [['meridian-deliver-at', Buffer.from(String(deliverAt.getTime()))]]);
  });
}
