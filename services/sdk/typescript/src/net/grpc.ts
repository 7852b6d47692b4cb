// Makes gRPC calls with Connect, on a pool of connections.
//
// It uses Connect's protocol layer, because `createGrpcTransport` copies each batch three times and decodes events
// eagerly. That layer is exempt from semantic versioning, so package.json pins Connect's version.

import { basename } from 'node:path';
import type { DescMethod } from '@bufbuild/protobuf';
import { Code, ConnectError } from '@connectrpc/connect';
import { createNodeHttpClient } from '@connectrpc/connect-node';
import { createMethodUrl, transformSplitEnvelope, type UniversalClientResponse } from '@connectrpc/connect/protocol';
import { requestHeader, validateTrailer } from '@connectrpc/connect/protocol-grpc';
import type { Credentials } from '../config/credentials.js';
import { retryableRejection } from '../config/tokens.js';
import { closedError, MeridianError, protocolError } from '../errors.js';
import { ClusterService } from '../gen/meridian/v1/cluster_pb.js';
import { Notifier } from '../time.js';
import { BootstrapPin } from './bootstrap.js';
import { Connection } from './connection.js';
import { checkHeaders, errorOfCall, errorOfTrailers } from './status.js';
import { type CallListener, type CallMetadata, MAX_MESSAGE_BYTES, type RawCall, type Transport } from './transport.js';

/** Size from which a part of a request is written on its own. Smaller parts are copied, so that they share a write. */
const ZERO_COPY_BYTES = 64 << 10;
const CANCELLED = new ConnectError('the call was cancelled', Code.Canceled);

export class GrpcTransport implements Transport {
  readonly isRemote = true;
  /** Includes connections that accept no new calls, but still have some. */
  readonly #connections = new Set<Connection>();
  readonly #bootstrap = new BootstrapPin();
  #isClosed = false;

  constructor(private readonly credentials: Credentials) {}

  async start(): Promise<void> {
    await this.credentials.tokens?.start();
  }

  open(endpoint: string, method: DescMethod, listener: CallListener, metadata: CallMetadata = {}): RawCall {
    const call = new GrpcCall(endpoint, method, listener);
    void this.#run(call, metadata, () => this.#assign(call));
    return call;
  }

  close(): void {
    this.#isClosed = true;
    this.credentials.tokens?.close();
    for (const connection of this.#connections) connection.destroy(closedError('client'));
  }

  /** Adds a call to an established connection. It opens another one if all are at the peer's stream limit. */
  async #assign(call: GrpcCall): Promise<Connection> {
    const { endpoint, isUnary } = call;
    while (!this.#isClosed) {
      const existing = [...this.#connections].find(
        (each) => each.endpoint === endpoint && each.isForUnaryCalls === isUnary && each.hasCapacity,
      );
      const connection = existing ?? this.#connect(endpoint, isUnary);
      await connection.ready;
      // Its creator always gets a new connection, and so fails if the peer has closed that at once.
      if (!existing || connection.hasCapacity) return call.attach(connection);
    }
    throw closedError('client');
  }

  #connect(endpoint: string, isUnary: boolean): Connection {
    const secureContext = endpoint.startsWith('https:') ? this.credentials.tls() : undefined;
    const connection = new Connection(endpoint, isUnary, secureContext, {
      probe: (probed) => this.#probe(probed),
      onClose: (closed) => this.#connections.delete(closed),
    });
    this.#connections.add(connection);
    return connection;
  }

  #probe(connection: Connection): Promise<void> {
    const ignore = () => undefined;
    const call = new GrpcCall(connection.endpoint, ClusterService.method.getTopology, {
      onOpen: ignore,
      onMessage: ignore,
      onEnd: ignore,
    });
    call.send();
    return this.#run(call, {}, () => Promise.resolve(call.attach(connection)));
  }

  async #run(call: GrpcCall, metadata: CallMetadata, assign: () => Promise<Connection>): Promise<void> {
    const key = this.credentials.bearer();
    if (key instanceof MeridianError) return queueMicrotask(() => call.end(key));
    let response: UniversalClientResponse | undefined;
    try {
      const connection = await assign();
      response = await call.start(connection, this.#headers(key, metadata));
      this.#bootstrap.check(call.endpoint, response.header);
      checkHeaders(response);
      for await (const { flags, data } of transformSplitEnvelope(MAX_MESSAGE_BYTES)(response.body)) {
        if (flags !== 0) throw protocolError('received a compressed message');
        this.credentials.tokens?.onSuccess();
        call.deliver(Buffer.from(data.buffer, data.byteOffset, data.length));
      }
      validateTrailer(response.trailer, response.header);
      call.end();
    } catch (cause) {
      if (call.isEnded) return;
      const error = cause instanceof MeridianError ? cause : response && errorOfTrailers(response);
      // If the connection has failed, its own error follows in this turn of the event loop, and is more specific.
      if (!error) return void setImmediate(() => call.end(errorOfCall(call.endpoint, cause)));
      const mayRetry = error.reason === 'UNAUTHENTICATED' && this.credentials.onRejected(key, error);
      call.end(mayRetry ? retryableRejection(error.message) : error);
    }
  }

  #headers(key: string | undefined, { fallbackFrom, timeoutMs }: CallMetadata): Headers {
    const headers = requestHeader(true, timeoutMs, {
      // A stream's list of clients shows this name.
      'user-agent': `${encodeURIComponent(basename(process.argv[1] ?? 'node'))} meridian-node/0.4.0`,
      ...(fallbackFrom && { 'meridian-fallback-from': fallbackFrom.replace(/[^!-~]/g, '?') }),
      ...(key && { authorization: `Bearer ${key}` }),
      ...this.#bootstrap.headers,
    });
    // Some proxies do not recognise the suffix +proto.
    headers.set('content-type', 'application/grpc');
    return headers;
  }
}

/** The state of one call, and its queue of requests. */
class GrpcCall implements RawCall {
  readonly isUnary: boolean;
  isEnded = false;
  readonly #cancel = new AbortController();
  readonly #unsent: Uint8Array[] = [];
  readonly #changed = new Notifier();
  #connection: Connection | undefined;

  constructor(
    readonly endpoint: string,
    private readonly method: DescMethod,
    private readonly listener: CallListener,
  ) {
    this.isUnary = method.methodKind === 'unary';
  }

  send(...parts: Uint8Array[]): void {
    const [prefix, length] = [Buffer.alloc(5), parts.reduce((sum, part) => sum + part.length, 0)];
    prefix.writeUInt32BE(length, 1);
    this.#unsent.push(prefix, ...parts);
    this.#changed.notify();
  }

  cancel(): void {
    if (!this.isEnded) this.end(closedError('call'));
  }

  attach(connection: Connection): Connection {
    if (this.isEnded) throw closedError('call');
    connection.calls.add(this);
    return (this.#connection = connection);
  }

  /** Sends the headers and then the requests, and resolves when the response's headers arrive. */
  start(connection: Connection, header: Headers): Promise<UniversalClientResponse> {
    const url = createMethodUrl(this.endpoint, this.method);
    const request = (method: string, path: string, headers: object) => {
      const stream = connection.request({ ...headers, ':method': method, ':path': path });
      if (!this.isEnded) this.listener.onOpen();
      return Promise.resolve(stream);
    };
    const sessions = { authority: new URL(url).origin, request, notifyResponseByteRead: () => connection.onData() };
    const client = createNodeHttpClient({ httpVersion: '2', sessionProvider: () => sessions });
    return client({ url, method: 'POST', header, body: this.#body(), signal: this.#cancel.signal });
  }

  deliver(message: Buffer): void {
    if (!this.isEnded) this.listener.onMessage(message);
  }

  end(error?: MeridianError): void {
    if (this.isEnded) return;
    this.isEnded = true;
    this.#connection?.calls.delete(this);
    if (error) this.#cancel.abort(CANCELLED);
    this.#changed.notify();
    this.listener.onEnd(error);
  }

  async *#body(): AsyncGenerator<Uint8Array, void> {
    for (const unsent = this.#unsent; !this.isEnded;) {
      const [first] = unsent;
      if (!first) {
        await this.#changed.wait();
        continue;
      }
      const large = unsent.findIndex((part) => part.length >= ZERO_COPY_BYTES);
      const parts = unsent.splice(0, large < 0 ? unsent.length : Math.max(large, 1));
      yield large === 0 ? first : Buffer.concat(parts);
      if (this.isUnary && unsent.length === 0) return;
    }
  }
}
