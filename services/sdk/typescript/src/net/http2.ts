// Implements gRPC on node:http2, which needs no native module and lets the client decide what keeps the process alive.

import http2 from 'node:http2';
import { basename } from 'node:path';
import type { DescMethod } from '@bufbuild/protobuf';
import type { Credentials } from '../config/credentials.js';
import { retryableRejection } from '../config/tokens.js';
import { closedError, MeridianError, protocolError, unreachable } from '../errors.js';
import { Timer } from '../time.js';
import { errorOfConnection, errorOfStatus } from './status.js';
import type { CallListener, RawCall, Transport } from './transport.js';

/** The largest batch plus its envelope. */
export const MAX_MESSAGE_BYTES = 9 << 20;
/** The default flow-control window of 64 KiB would throttle a WAN link. */
const WINDOW_BYTES = 8 << 20;
const PREFIX_BYTES = 5;
/** Time limit for connecting or for a probe, and the time without data after which a node is probed. */
const RESPONSE_TIMEOUT_MS = 5000;
const PROBE_PATH = '/meridian.v1.ClusterService/GetTopology';

export class Http2Transport implements Transport {
  readonly isRemote = true;
  readonly #current = new Map<string, Connection>();
  /** Includes connections that accept no new calls, but still have some. */
  readonly #all = new Set<Connection>();

  constructor(private readonly credentials: Credentials) {}

  async start(): Promise<void> {
    await this.credentials.tokens?.start();
  }

  open(endpoint: string, method: DescMethod, listener: CallListener, fallbackFrom?: string): RawCall {
    const isUnary = method.methodKind === 'unary';
    // Streams have their own connection, so that heartbeats never wait behind batches.
    const name = `${endpoint} ${String(isUnary)}`;
    let connection = this.#current.get(name);
    if (!connection?.isUsable) {
      const created = (connection = new Connection(endpoint, this.credentials, () => this.#all.delete(created)));
      this.#current.set(name, created);
      this.#all.add(created);
    }
    return connection.open(`/${method.parent.typeName}/${method.name}`, isUnary, listener, fallbackFrom);
  }

  close(): void {
    this.credentials.tokens?.close();
    for (const connection of this.#all) connection.destroy(closedError('client'));
  }
}

class Connection {
  readonly #session: http2.ClientHttp2Session;
  readonly #calls = new Set<(error: MeridianError) => void>();
  #failure: MeridianError | undefined;
  #watchdog: Timer;
  #idleSeconds = 0;

  constructor(
    private readonly endpoint: string,
    private readonly credentials: Credentials,
    private readonly onClose: () => void,
  ) {
    const session = (this.#session = http2.connect(endpoint, {
      secureContext: endpoint.startsWith('https:') ? credentials.tls() : undefined,
      settings: { initialWindowSize: WINDOW_BYTES, maxFrameSize: 1 << 20, enablePush: false },
      // In megabytes. Publishers and consumers limit their own memory.
      maxSessionMemory: 1 << 16,
    }));
    session.unref();
    this.#watchdog = this.#expectResponse();
    session.once('remoteSettings', () => {
      if (session.destroyed) return;
      session.setLocalWindowSize(WINDOW_BYTES);
      this.#watch();
    });
    // A node answers plaintext on a TLS port with this code.
    session.on('goaway', (code) => {
      if (code !== http2.constants.NGHTTP2_INADEQUATE_SECURITY) return;
      this.destroy(new MeridianError('UNTRUSTED', `${endpoint} requires TLS; use https://`, { retryable: true }));
    });
    session.on('error', (error: Error) => this.destroy(errorOfConnection(endpoint, error)));
    session.on('close', () => this.destroy(unreachable(`${endpoint} closed the connection`)));
  }

  get isUsable(): boolean {
    return !this.#failure && !this.#session.closed && !this.#session.destroyed;
  }

  destroy(error: MeridianError): void {
    this.#failure ??= error;
    this.#watchdog.stop();
    for (const end of this.#calls) end(this.#failure);
    this.#session.destroy();
    this.onClose();
  }

  open(path: string, isUnary: boolean, listener: CallListener, fallbackFrom?: string): RawCall {
    const key = this.credentials.bearer();
    if (key instanceof MeridianError) {
      queueMicrotask(() => listener.onEnd(key));
      return { send: () => undefined, cancel: () => undefined };
    }
    const stream = this.#session.request({
      ':method': 'POST',
      ':path': path,
      'content-type': 'application/grpc',
      te: 'trailers',
      // A stream's list of clients shows this name.
      'user-agent': `${encodeURIComponent(basename(process.argv[1] ?? 'node'))} meridian-node/0.4.0`,
      ...(fallbackFrom && { 'meridian-fallback-from': fallbackFrom.replace(/[^!-~]/g, '?') }),
      ...(key && { authorization: `Bearer ${key}` }),
    });
    const end = (error?: MeridianError) => {
      if (!this.#calls.delete(end)) return;
      if (!stream.closed && (error || !isUnary)) stream.close(http2.constants.NGHTTP2_CANCEL);
      const mayRetry = error?.reason === 'UNAUTHENTICATED' && this.credentials.onRejected(key, error);
      listener.onEnd(mayRetry ? retryableRejection(error.message) : error);
    };
    this.#calls.add(end);

    const headers: http2.IncomingHttpHeaders = {};
    const onHeaders = (more: http2.IncomingHttpHeaders) => {
      Object.assign(headers, more);
      const isGrpc = headers['content-type']?.startsWith('application/grpc');
      if (!isGrpc)
        end(errorOfStatus({ ':status': 'unknown', ...headers }) ?? protocolError('the response is not gRPC'));
    };
    const frames = new FrameDecoder();
    stream.on('response', onHeaders).on('trailers', onHeaders);
    stream.on('data', (chunk: Buffer) => {
      this.#idleSeconds = 0;
      if (!this.#calls.has(end)) return;
      this.credentials.tokens?.onSuccess();
      if (!frames.push(chunk, listener)) end(protocolError('received a compressed or oversized message'));
    });
    // If the connection fails, its own error follows in this turn of the event loop, and is more specific.
    const finish = () => (headers['grpc-status'] ? end(errorOfStatus(headers)) : setImmediate(end, errorOfStatus({})));
    stream.on('end', finish).on('close', finish).on('error', finish);
    const onOpen = () => this.#calls.has(end) && listener.onOpen();
    if (stream.pending) stream.once('ready', onOpen);
    else queueMicrotask(onOpen);

    const send = (...parts: Uint8Array[]) => {
      if (!stream.writable) return;
      const prefix = Buffer.alloc(PREFIX_BYTES);
      prefix.writeUInt32BE(
        parts.reduce((sum, part) => sum + part.length, 0),
        1,
      );
      stream.cork();
      for (const part of [prefix, ...parts]) stream.write(part);
      if (isUnary) stream.end();
      else stream.uncork();
    };
    return { send, cancel: () => end(closedError('call')) };
  }

  #expectResponse(): Timer {
    return new Timer(RESPONSE_TIMEOUT_MS, () => this.destroy(unreachable(`${this.endpoint} is not responding`)));
  }

  /** Probes the node if calls get no data, to detect a frozen process or a connection that died during a suspend. */
  #watch(): void {
    this.#watchdog.stop();
    if (this.#failure) return;
    this.#watchdog = new Timer(1000, () => {
      this.#idleSeconds = this.#calls.size > 0 ? this.#idleSeconds + 1 : 0;
      if (this.#idleSeconds * 1000 < RESPONSE_TIMEOUT_MS) return this.#watch();
      // A connection that the node is draining accepts no probe, but unary calls and marks are due within 30 s.
      if (!this.isUsable)
        return this.#idleSeconds < 30 ? this.#watch() : void (this.#watchdog = this.#expectResponse());
      this.#idleSeconds = 0;
      this.#watchdog = this.#expectResponse();
      const ignore = () => undefined;
      this.open(PROBE_PATH, true, { onOpen: ignore, onMessage: ignore, onEnd: () => this.#watch() }).send();
    });
  }
}

/** Splits a byte stream into gRPC messages. It copies only messages that span several chunks. */
export class FrameDecoder {
  #chunks: Buffer[] = [];
  #buffered = 0;
  /** Length of the current message, or undefined while its prefix is incomplete. */
  #length: number | undefined;

  /** Returns false if the stream is invalid. */
  push(chunk: Buffer, listener: Pick<CallListener, 'onMessage'>): boolean {
    for (let rest = chunk; ;) {
      const needed = this.#length ?? PREFIX_BYTES;
      const missing = needed - this.#buffered;
      if (rest.length < missing) {
        if (rest.length > 0) this.#chunks.push(rest);
        this.#buffered += rest.length;
        return true;
      }
      const data = this.#buffered ? Buffer.concat([...this.#chunks, rest], needed) : rest.subarray(0, needed);
      [rest, this.#chunks, this.#buffered] = [rest.subarray(missing), [], 0];
      if (this.#length === undefined) {
        this.#length = data.readUInt32BE(1);
        if (data[0] !== 0 || this.#length > MAX_MESSAGE_BYTES) return false;
      } else {
        this.#length = undefined;
        listener.onMessage(data);
      }
    }
  }
}
