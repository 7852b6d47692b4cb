// Serves the in-memory server over gRPC on loopback, and lets a test replace responses.

import { once } from 'node:events';
import { createServer, type IncomingHttpHeaders, type OutgoingHttpHeaders, type ServerHttp2Stream } from 'node:http2';
import type { AddressInfo } from 'node:net';
import type { TestContext } from 'node:test';
import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire';
import { encodeEnvelope, transformSplitEnvelope } from '@connectrpc/connect/protocol';
import { AccessService } from '../src/gen/meridian/v1/access_pb.js';
import { ClusterService } from '../src/gen/meridian/v1/cluster_pb.js';
import { EventService } from '../src/gen/meridian/v1/events_pb.js';
import { GroupService } from '../src/gen/meridian/v1/groups_pb.js';
import { StreamService } from '../src/gen/meridian/v1/streams_pb.js';
import { type ClientOptions, connect } from '../src/index.js';
import { MAX_MESSAGE_BYTES } from '../src/net/transport.js';
import { MemoryServer } from '../src/testing/server.js';

const METHODS = [AccessService, ClusterService, EventService, GroupService, StreamService].flatMap((s) => s.methods);

const field = (number: number, ...parts: (string | Uint8Array)[]) =>
  new BinaryWriter()
    .tag(number, WireType.LengthDelimited)
    .bytes(Buffer.concat(parts.map((part) => Buffer.from(part))))
    .finish();

/** Returns the trailers of a node's error, whose message is "refused". */
export function statusOf(code: number, reason: string): OutgoingHttpHeaders {
  const info = field(3, field(1, '/google.rpc.ErrorInfo'), field(2, field(1, reason), field(2, 'meridian')));
  const status = Buffer.concat([Buffer.of(8, code), field(2, 'refused'), info]);
  return { 'grpc-status': code, 'grpc-message': 'refused', 'grpc-status-details-bin': status.toString('base64') };
}

/** Starts a node with the stream `s`. */
export async function startGrpcNode(t: TestContext, maxConcurrentStreams = 100) {
  const memory = new MemoryServer();
  memory.createStream('s', { partitions: 1 });
  const server = createServer({ settings: { maxConcurrentStreams } });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close());
  const node = {
    port: (server.address() as AddressInfo).port,
    warnings: [] as string[],
    /** Each function ends an open call with the given trailers. */
    calls: new Set<(trailers: OutgoingHttpHeaders) => void>(),
    responseHeaders: {} as OutgoingHttpHeaders,
    /** Sees each call first, and returns true if it takes the call over. */
    intercept: undefined as ((stream: ServerHttp2Stream, headers: IncomingHttpHeaders) => boolean) | undefined,
    connect: (options: ClientOptions = {}) =>
      connect({
        endpoints: `127.0.0.1:${node.port}`,
        logger: { warn: (message) => void node.warnings.push(message) },
        ...options,
      }),
  };
  server.on('stream', (stream: ServerHttp2Stream, headers: IncomingHttpHeaders) => {
    stream.on('error', () => undefined);
    if (stream.destroyed || node.intercept?.(stream, headers)) return;
    const { calls } = node;
    const end = (trailers: OutgoingHttpHeaders) => {
      if (calls.delete(end)) stream.once('wantTrailers', () => stream.sendTrailers(trailers)).end();
    };
    calls.add(end);
    stream.respond({ 'content-type': 'application/grpc', ...node.responseHeaders }, { waitForTrailers: true });
    const method = METHODS.find(({ parent, name }) => headers[':path'] === `/${parent.typeName}/${name}`)!;
    const call = memory
      .transport()
      .open('', method, {
        onOpen: () => undefined,
        onMessage: (message) => calls.has(end) && stream.write(encodeEnvelope(0, message)),
        onEnd: () => end({ 'grpc-status': 0 }),
      });
    stream.on('close', () => {
      calls.delete(end);
      call.cancel();
    });
    const forward = async () => {
      const chunks = stream.iterator({ destroyOnReturn: false }) as AsyncIterable<Uint8Array>;
      for await (const { data } of transformSplitEnvelope(MAX_MESSAGE_BYTES)(chunks))
        if (calls.has(end)) call.send(data);
    };
    forward().catch(() => stream.destroy());
  });
  return node;
}

/** Sends a response that has only trailers. */
export function refuse(stream: ServerHttp2Stream, trailers: OutgoingHttpHeaders): true {
  stream.respond({ 'content-type': 'application/grpc', ...trailers }, { endStream: true });
  return true;
}
