// Checks the errors for mistakes that the compiler does not catch, or that JavaScript programs make.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { StreamPriority } from '../src/gen/meridian/v1/streams_pb.js';
import { jsonSchema, MeridianError } from '../src/index.js';
import { collect, setUp } from './support.js';

const ZOD = { type: 'object', def: {}, safeParse: () => ({ success: true }) };
const ZOD_ERROR = { reason: 'BAD_SETTINGS', message: /z\.toJSONSchema/ };

test('the option schema rejects an object that is not a Schema', async (t) => {
  const { client } = await setUp(t);
  const options = { schema: ZOD as never };
  await assert.rejects(client.publisher('s', options), ZOD_ERROR);
  await assert.rejects(
    client.work('s', 'q', () => undefined, options),
    ZOD_ERROR,
  );
  assert.throws(() => client.consumer('s', options), ZOD_ERROR);
  assert.throws(() => client.groupConsumer('s', 'g', options), ZOD_ERROR);
});

test('a Zod schema is never registered, but works with a warning if it already is', async (t) => {
  const { client, control } = await setUp(t);
  const schema = jsonSchema(ZOD);
  await (await client.publisher('s', { schema })).publish({ value: { n: 1 } });
  assert.match(control.warnings.join(), ZOD_ERROR.message);
  assert.deepEqual((await collect(client.consumer('s', { schema }), 1))[0]?.value, { n: 1 });

  const missing = new MeridianError('INVALID_ARGUMENT', 'not found', { details: { registry_code: '40401' } });
  control.fault = (method, _, listener) => {
    assert.notEqual(method, 'RegisterSchema');
    if (method === 'LookupSchema') listener.onEnd(missing);
    return method === 'LookupSchema';
  };
  await assert.rejects(client.publisher('s', { schema }), ZOD_ERROR);
});

test('ensureStream and ensureQueue reject an unknown setting, and create nothing', async (t) => {
  const { admin } = (await setUp(t)).client;
  const error = (message: RegExp) => ({ reason: 'BAD_SETTINGS', message });
  await assert.rejects(admin.ensureQueue('s', 'q', { maxRetries: 3 } as never), error(/q: .*maxRetries.*maxTries/));
  await assert.rejects(admin.ensureStream('new', { retention: 1 } as never), error(/retention: .*retentionMs/));
  await assert.rejects(admin.ensureStream('s', { home: { global: true } } as never), error(/home\.global: /));
  await assert.rejects(admin.getGroup('s', 'q'), { reason: 'GROUP_NOT_FOUND' });
  await assert.rejects(admin.getStream('new'), { reason: 'STREAM_NOT_FOUND' });
  const { settings } = await admin.ensureStream('new', { partitions: 2, home: { globalOrder: true } });
  assert.equal((await admin.ensureStream('copy', settings)).settings?.partitions, 2);
});

test('stream settings that an old node ignores are rejected', async (t) => {
  const { client, control } = await setUp(t);
  // An empty message reports no feature level, like release 0.2.0.
  control.fault = (method, _, listener) => {
    if (method !== 'GetTopology') return false;
    setImmediate(() => {
      listener.onMessage(Buffer.alloc(0));
      listener.onEnd(undefined);
    });
    return true;
  };
  const tooOld = { reason: 'VERSION_UNSUPPORTED', message: /older than release 0\.3\.0/ };
  for (const settings of [{ regions: { names: ['eu'] } }, { priority: StreamPriority.HIGH }, { home: {} }]) {
    await assert.rejects(client.admin.createStream('new', settings), tooOld);
    await assert.rejects(client.admin.ensureStream('new', settings), tooOld);
    await assert.rejects(client.admin.updateStream('s', settings), tooOld);
  }
  await assert.rejects(client.admin.getStream('new'), { reason: 'STREAM_NOT_FOUND' });
  assert.equal((await client.admin.createStream('new')).name?.stream, 'new');
});

test('createStream and putQueue only warn about an unknown setting', async (t) => {
  const { client, control } = await setUp(t);
  await client.admin.createStream('new', { retention: 1 } as never);
  await client.admin.putQueue('new', 'q', { maxRetries: 3 } as never);
  assert.deepEqual(
    control.warnings.map((warning) => warning.split(': expected')[0]),
    ['stream new: ignoring unknown setting retention', 'queue q: ignoring unknown setting maxRetries'],
  );
});
