// Checks that consumers read from a node in the client's zone.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { create, toBinary } from '@bufbuild/protobuf';
import { connectWith } from '../src/client.js';
import { resolveSettings } from '../src/config/settings.js';
import { unreachable } from '../src/errors.js';
import { GetTopologyResponseSchema } from '../src/gen/meridian/v1/cluster_pb.js';
import type { CallListener } from '../src/net/transport.js';
import { setUp } from './support.js';

const [SEED, NEARBY] = ['http://seed.test:1', 'http://nearby.test:1'];

test('the zone option overrides MERIDIAN_ZONE', () => {
  const zoneOf = (zone?: string) => resolveSettings({ endpoints: SEED, zone }, { MERIDIAN_ZONE: 'a' }).zone;
  assert.deepEqual([zoneOf(), zoneOf('b')], ['a', 'b']);
});

test('a consumer reads in its zone while the node is reachable', async (t) => {
  const { server, fill } = await setUp(t);
  // The seed acts as a load balancer that leads to the zone's node.
  const nodes = [{ id: 2, region: 'us', zone: 'b', endpoint: NEARBY }];
  const topology = create(GetTopologyResponseSchema, { node: 2, region: 'us', nodes });
  const [inner, endpoints, listeners] = [server.transport(), [] as string[], [] as CallListener[]];
  const open: typeof inner.open = (endpoint, method, listener) => {
    if (method.name === 'Subscribe') {
      endpoints.push(endpoint);
      listeners.push(listener);
    } else if (method.name === 'GetTopology') {
      const deliver = listener.onMessage.bind(listener);
      listener.onMessage = () => deliver(Buffer.from(toBinary(GetTopologyResponseSchema, topology)));
    }
    return inner.open(endpoint, method, listener);
  };
  const client = await connectWith({ isRemote: false, open, close: () => inner.close() }, [SEED], { zone: 'b' });
  t.after(() => client.close({ timeoutMs: 0 }));
  const events = client.consumer('s')[Symbol.asyncIterator]();
  let skippedMs = 0;
  t.mock.method(Date, 'now', () => Math.round(performance.timeOrigin + performance.now()) + skippedMs);
  const expectReads = async (phase: string, expected: string[]) => {
    for (const value of [1, 2, 3].map((number) => `${phase} ${number}`)) {
      await fill(value);
      const next = await events.next();
      assert.equal(next.done ? undefined : String(next.value.value), value);
    }
    assert.deepEqual(endpoints, expected, phase);
  };
  await expectReads('start', [NEARBY]);
  listeners[0]!.onEnd(unreachable('dropped'));
  listeners[0]!.onMessage = () => undefined;
  await expectReads('failed', [NEARBY, SEED]);
  [topology.node, skippedMs] = [3, 11_000];
  await expectReads('misrouted', [NEARBY, SEED]);
  [topology.node, skippedMs] = [2, 22_000];
  await expectReads('recovered', [NEARBY, SEED, NEARBY]);
  await events.return(undefined);
});
