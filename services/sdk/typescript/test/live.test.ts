// Runs the client and the guide's examples against a real node with TLS and authentication.

import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { createServer } from 'node:http2';
import type { AddressInfo } from 'node:net';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { create } from '@bufbuild/protobuf';
import avro from 'avsc';
import { AccessService } from '../src/gen/meridian/v1/access_pb.js';
import { EventSchema, PublishRequestSchema } from '../src/gen/meridian/v1/events_pb.js';
import { SchemaEnforcement, SchemaService } from '../src/gen/meridian/v1/schemas_pb.js';
import { avroSchema, connect, jsonSchema, protobufSchema } from '../src/index.js';
import { checkEventOptions } from './event-options.js';
import { EXAMPLES } from './gen/index.js';
import { collect, start, startCluster, until } from './support.js';

test('an endpoint that is not a node fails clearly', async (t) => {
  const server = createServer((_, response) => response.writeHead(404).end()).listen(0, '127.0.0.1');
  t.after(() => server.close());
  await once(server, 'listening');
  const address = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  await assert.rejects(connect({ endpoints: `http://${address}` }), { reason: 'FOREIGN', message: /HTTP status 404/ });
  await assert.rejects(connect({ endpoints: `https://${address}` }), { reason: 'UNTRUSTED', message: /use http:/ });
  server.removeAllListeners('request');
  await assert.rejects(connect({ endpoints: `http://${address}`, signal: AbortSignal.timeout(50) }), {
    name: 'TimeoutError',
  });
  server.on('stream', (stream) => stream.session?.destroy());
  await assert.rejects(connect({ endpoints: `http://${address}`, retryTimeoutMs: 100 }), { reason: 'UNREACHABLE' });
});

test('live', { skip: !process.env.MERIDIAN_BIN }, async (t) => {
  const { cluster, endpoint, env } = await startCluster(t);
  await using client = await connect({ cluster });
  const { admin } = client;

  await t.test('wrong TLS settings and keys fail in connect', async () => {
    await assert.rejects(connect({ endpoints: endpoint }), { reason: 'UNTRUSTED', message: /caFile/ });
    await assert.rejects(connect({ endpoints: endpoint.replace('https', 'http') }), {
      reason: 'UNTRUSTED',
      message: /https/,
    });
    const apiKey = `mk_${'0'.repeat(16)}_${'0'.repeat(64)}`;
    await assert.rejects(connect({ cluster, apiKey }), { reason: 'UNAUTHENTICATED' });
    assert.notEqual((await admin.call(AccessService.method.whoAmI, {})).principal, '');
  });

  await checkEventOptions(t, client);

  await t.test('streams are administered', async () => {
    await admin.createStream('admin', { partitions: 1, labels: { team: 'shop' } });
    const { settings } = await admin.updateStream('admin', { partitions: 2 });
    assert.deepEqual([settings?.partitions, settings?.labels.team], [2, 'shop']);
    await assert.rejects(admin.createStream('admin', { partitions: 9 }), { reason: 'STREAM_EXISTS', advice: /Update/ });
    assert.ok((await admin.listStreams()).some(({ name }) => name?.stream === 'admin'));
    await admin.deleteStream('admin');
    await assert.rejects(collect(client.consumer('admin')), { reason: 'STREAM_NOT_FOUND' });
  });

  await t.test('the node reads each codec, and small credit delivers large events', async () => {
    await admin.createStream('codecs', { partitions: 1 });
    const mixed = Buffer.concat(
      Array.from({ length: 2000 }, (_, n) => Buffer.concat([randomBytes(n % 300), Buffer.alloc(n % 290, n)])),
    );
    const values = [null, Buffer.of(), mixed, Buffer.concat([randomBytes(140_000), Buffer.alloc(200_000)])];
    for (const compression of ['none', 'gzip', 'lz4', 'zstd'] as const) {
      await using publisher = await client.publisher('codecs', { compression, regions: 1 });
      const [ack] = await Promise.all(values.map((value) => publisher.publish({ value })));
      assert.deepEqual(await client.awaitDurable('codecs', ack!, 1, 30_000), ['us']);
    }
    const events = await collect(client.consumer('codecs', { prefetchBytes: 1000 }), 16);
    assert.deepEqual(
      events.map(({ value }) => value),
      [...values, ...values, ...values, ...values],
    );
  });

  await t.test('a consumer filters by time and by key', async () => {
    await admin.createStream('filters', { partitions: 1 });
    const publisher = await client.publisher('filters');
    const time = Date.now();
    await Promise.all(
      [0, -2000, 1].map((delta) => publisher.publish({ key: 'k', value: String(delta), timestamp: time + delta })),
    );
    const recent = await collect(client.consumer('filters', { from: new Date(time) }), 2);
    const latest = await collect(client.consumer('filters', { latestByKey: true }), 1);
    assert.deepEqual(
      [...recent, ...latest].map(({ value }) => String(value)),
      ['0', '1', '1'],
    );
  });

  await t.test('typed events satisfy an enforced contract, in each format', async () => {
    const enforce = async (stream: string) => {
      await admin.createStream(stream, { partitions: 1 });
      const contract = { valueEnforcement: SchemaEnforcement.PAYLOAD };
      await admin.call(SchemaService.method.putStreamContract, { stream: { stream }, contract });
    };
    const record = (...fields: object[]) => avroSchema<object>(avro.Type, { type: 'record', name: 'Order', fields });
    const cents = { name: 'cents', type: 'int' };
    await enforce('avro');
    await (await client.publisher('avro', { schema: record(cents) })).publish({ value: { cents: 250 } });
    const [order] = await collect(
      client.consumer('avro', { schema: record(cents, { name: 'note', type: 'string', default: '-' }) }),
      1,
    );
    assert.deepEqual({ ...order!.value }, { cents: 250, note: '-' });

    await enforce('proto');
    const [schema, value] = [
      protobufSchema(PublishRequestSchema),
      create(PublishRequestSchema, { stream: { stream: 'a' }, streamId: 2n ** 60n }),
    ];
    await (await client.publisher('proto', { schema })).publish({ value });
    assert.deepEqual((await collect(client.consumer('proto', { schema }), 1))[0]!.value, value);
    await assert.rejects(collect(client.consumer('proto', { schema: protobufSchema(EventSchema) }), 1), {
      reason: 'UNDECODABLE',
    });

    await enforce('json');
    const publisher = await client.publisher('json', { schema: jsonSchema<unknown>({ type: 'integer' }) });
    const results = await Promise.allSettled([1, 'two', 3].map((value) => publisher.publish({ value })));
    assert.deepEqual(
      results.map(({ status }) => status),
      ['fulfilled', 'rejected', 'fulfilled'],
    );
  });

  await t.test('a program that never closes its client sends its events and exits', async () => {
    await admin.createStream('exit', { partitions: 1 });
    const source = `require('@meridian/client').connect().then((client) => client.publisher('exit')).then((p) => void p.publish({ value: 'a' }))`;
    const run = start(process.execPath, ['--input-type=commonjs', '-e', source], { env });
    assert.deepEqual([await run.exited, run.stderr], [0, '']);
    assert.equal(String((await collect(client.consumer('exit'), 1))[0]!.value), 'a');
  });

  for (const { file, source, output } of EXAMPLES) {
    await t.test(`the guide's ${file}`, async () => {
      const run = start(process.execPath, [join(dirname(process.argv[1]!), 'gen', file)], { env });
      if (source.includes('SIGTERM')) {
        await until(() => run.stdout === output || run.hasExited);
        run.child.kill('SIGTERM');
      }
      assert.deepEqual([await run.exited, run.stderr, run.stdout], [0, '', output]);
    });
  }
});
