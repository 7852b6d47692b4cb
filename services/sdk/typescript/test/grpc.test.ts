// Checks gRPC's rules, the connection pool and HTTP proxies, against servers on loopback.

import assert from 'node:assert/strict';
import dns from 'node:dns';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { constants, type ServerHttp2Stream } from 'node:http2';
import { type AddressInfo, connect as connectTcp } from 'node:net';
import { test, type TestContext } from 'node:test';
import { proxyFor } from '../src/net/proxy.js';
import { refuse, startGrpcNode, statusOf } from './grpc-node.js';
import { collect, until } from './support.js';

const respond = (stream: ServerHttp2Stream, trailers?: Record<string, number>) => {
  stream.respond({ 'content-type': 'application/grpc' }, { waitForTrailers: trailers !== undefined });
  stream.once('wantTrailers', () => stream.sendTrailers({ ...trailers })).end(Buffer.alloc(5));
};

test("a proxy's failures are retried, and a node's errors are not", async (t) => {
  const node = await startGrpcNode(t);
  await using client = await node.connect();
  const { NGHTTP2_NO_ERROR, NGHTTP2_INTERNAL_ERROR, NGHTTP2_REFUSED_STREAM, NGHTTP2_CANCEL } = constants;
  const faults: ((stream: ServerHttp2Stream) => unknown)[] = [
    ...[1, 2, 13, 14].map((code) => (stream: ServerHttp2Stream) => refuse(stream, { 'grpc-status': code })),
    ...[429, 502, 503, 504].map(
      (code) => (stream: ServerHttp2Stream) => stream.respond({ ':status': code }, { endStream: true }),
    ),
    ...[NGHTTP2_NO_ERROR, NGHTTP2_INTERNAL_ERROR, NGHTTP2_REFUSED_STREAM, NGHTTP2_CANCEL].map(
      (code) => (stream: ServerHttp2Stream) => stream.close(code),
    ),
    (stream) => refuse(stream, { ':status': 204, 'grpc-status': 14, 'grpc-message': '100% busy' }),
    (stream) => refuse(stream, { 'grpc-status': 9, 'grpc-message': '100% full' }),
    (stream) => stream.session?.destroy(),
    // A message counts only with the status OK.
    (stream) => respond(stream),
    (stream) => respond(stream, { 'grpc-status': 13 }),
  ];
  for (const fault of faults) {
    let attempts = 0;
    node.intercept = (stream, headers) => {
      if (!headers[':path']?.endsWith('/ListStreams') || ++attempts > 1) return false;
      fault(stream);
      return true;
    };
    assert.deepEqual([(await client.admin.listStreams()).length, attempts], [1, 2], String(fault));
  }
  node.intercept = (stream) => refuse(stream, statusOf(13, 'INTERNAL'));
  await assert.rejects(client.admin.listStreams(), { reason: 'INTERNAL', message: 'refused' });
});

test('a unary call sends its time limit, and fails when that expires', async (t) => {
  const node = await startGrpcNode(t);
  await using client = await node.connect();
  const sent: number[] = [];
  node.intercept = (_, headers) => {
    if (headers[':path']?.endsWith('/GetStream'))
      sent.push(Number(/^(\d+)m$/.exec(String(headers['grpc-timeout']))?.[1]));
    return false;
  };
  await client.admin.getStream('s');
  await client.admin.getStream('s', { timeoutMs: 20_000 });
  assert.ok(sent[0] === 30_000 && sent[1]! <= 20_000, String(sent));
  node.intercept = () => true;
  await assert.rejects(client.admin.deleteStream('s', { timeoutMs: 50 }), { reason: 'DEADLINE_EXCEEDED' });
  await assert.rejects(client.admin.getStream('s', { timeoutMs: -1 }), { reason: 'BAD_SETTINGS' });
});

test("calls beyond the peer's stream limit get further connections", async (t) => {
  const node = await startGrpcNode(t, 4);
  await using client = await node.connect();
  const reads = Array.from({ length: 20 }, () => collect(client.consumer('s'), 1));
  await until(() => node.calls.size >= reads.length);
  const value = Buffer.alloc(200_000, 'large');
  await (await client.publisher('s', { compression: 'none' })).publish({ value });
  for (const [event] of await Promise.all(reads)) assert.deepEqual(event!.value, value);
});

test('a separately bootstrapped cluster is rejected, but another cluster is not', async (t) => {
  const node = await startGrpcNode(t);
  node.responseHeaders = { 'meridian-founding': 'a/1' };
  await using client = await node.connect({ retryTimeoutMs: 1 });
  const sent = new Set<unknown>();
  node.intercept = (_, headers) => sent.add(headers['meridian-founding']).size < 0;
  node.responseHeaders = { 'meridian-founding': 'a/2' };
  await assert.rejects(client.admin.listStreams(), { reason: 'UNREACHABLE', message: /split brain/ });
  assert.deepEqual([...sent], ['a/1']);
  node.responseHeaders = { 'meridian-founding': 'b/2' };
  assert.equal((await client.admin.listStreams()).length, 1);
});

test('no_proxy and loopback addresses bypass the proxy', () => {
  const env = { HTTPS_PROXY: 'p', no_proxy: '.a.example, B.example:7401,10.0.0.0/8,[fd00::1]:7401,c.example:1' };
  const direct = ['localhost', '127.0.0.2', '::1', 'a.example', 'x.a.example', 'b.example', '10.1.2.3', 'fd00::1'];
  for (const host of direct) assert.equal(proxyFor({ host, port: 7401 }, env), undefined, host);
  for (const host of ['xa.example', 'c.example', '11.0.0.1', 'fd00::2'])
    assert.equal(proxyFor({ host, port: 7401 }, env), 'p', host);
  assert.equal(proxyFor({ host: 'x', port: 1 }, { ...env, no_proxy: '*' }), undefined);
});

/** Starts a proxy whose tunnels all lead to the port, and points the environment at it. */
async function startProxy(t: TestContext, port: number, login: string): Promise<string[]> {
  const targets: string[] = [];
  const proxy = createServer().on('connect', ({ url = '', headers }, socket) => {
    targets.push(url);
    socket.on('error', () => undefined);
    if (headers['proxy-authorization'] !== `Basic ${btoa('me:p@ss')}`)
      return void socket.end('HTTP/1.1 407 No\r\n\r\n');
    socket.write('HTTP/1.1 200 OK\r\n\r\n');
    socket.pipe(connectTcp(port, '127.0.0.1').on('error', () => socket.destroy())).pipe(socket);
  });
  await once(proxy.listen(0, '127.0.0.1'), 'listening');
  const { env } = process;
  process.env = { https_proxy: `http://${login}@127.0.0.1:${(proxy.address() as AddressInfo).port}` };
  t.after(() => {
    process.env = env;
    proxy.close();
  });
  return targets;
}

type OnAddresses = (error: Error | null, addresses?: dns.LookupAddress[]) => void;
const failLookup = (_: string, __: unknown, done: OnAddresses) => setImmediate(done, new Error('unknown host'));

for (const [direct, lookup] of Object.entries({ fails: failLookup, hangs: () => undefined })) {
  test(`the client tunnels if the direct connection ${direct}`, async (t) => {
    const node = await startGrpcNode(t);
    const targets = await startProxy(t, node.port, 'me:p%40ss');
    t.mock.method(dns, 'lookup', lookup);
    await using client = await node.connect({ endpoints: 'node.test:7401' });
    await (await client.publisher('s')).publish({ value: 'a' });
    assert.deepEqual(targets, ['node.test:7401', 'node.test:7401']);
  });
}

test('a proxy that refuses the client matters only if the direct connection fails', async (t) => {
  const node = await startGrpcNode(t);
  await startProxy(t, node.port, 'me:secret');
  const options = { endpoints: `node.test:${node.port}`, retryTimeoutMs: 1 };
  const lookup = t.mock.method(dns, 'lookup', failLookup);
  await assert.rejects(node.connect(options), { message: /^(?!.*secret).*unknown host.*HTTP status 407/ });
  lookup.mock.mockImplementation((_: string, __: unknown, done: OnAddresses) =>
    setImmediate(done, null, [{ address: '127.0.0.1', family: 4 }]),
  );
  await (await node.connect(options)).close();
});
