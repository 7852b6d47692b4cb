// Converts gRPC statuses and connection failures to errors.

import type { IncomingHttpHeaders } from 'node:http2';
import { unescape } from 'node:querystring';
import { BinaryReader, WireType } from '@bufbuild/protobuf/wire';
import { MeridianError, protocolError, RETRYABLE_CODES, unreachable } from '../errors.js';

const RETRYABLE_HTTP_STATUSES = ['429', '502', '503', '504'];

/** Returns the values of one field of a Protobuf message. It spares the client Google's generated error types. */
function values(message: unknown, field: number): (Buffer | number)[] {
  const found: (Buffer | number)[] = [];
  for (const reader = new BinaryReader(Buffer.isBuffer(message) ? message : Buffer.of()); reader.pos < reader.len;) {
    const [number, type] = reader.tag();
    if (number !== field) reader.skip(type);
    else found.push(type === WireType.Varint ? Number(reader.int64()) : Buffer.from(reader.bytes()));
  }
  return found;
}

const text = (message: unknown, field: number) => values(message, field)[0]?.toString() ?? '';

/** Returns the error in a response's headers and trailers, or undefined if the call succeeded. */
export function errorOfStatus(headers: IncomingHttpHeaders): MeridianError | undefined {
  const code = headers['grpc-status'];
  if (code === '0') return undefined;
  if (code === undefined) {
    const status = String(headers[':status'] ?? 200);
    if (status === '200') return unreachable('the connection closed during the call');
    return (RETRYABLE_HTTP_STATUSES.includes(status) ? unreachable : protocolError)(`received HTTP status ${status}`);
  }
  const message = unescape(String(headers['grpc-message'] ?? `received gRPC status ${String(code)}`));
  const retryable = RETRYABLE_CODES.includes(Number(code));
  try {
    const all = values(Buffer.from(String(headers['grpc-status-details-bin'] ?? ''), 'base64'), 3);
    const detail = (type: string) =>
      values(
        all.find((any) => text(any, 1).endsWith(`/google.rpc.${type}`)),
        2,
      )[0];
    const [info, delay] = [detail('ErrorInfo'), values(detail('RetryInfo'), 1)[0]];
    if (text(info, 2) !== 'meridian') return (retryable ? unreachable : protocolError)(message);
    const details = Object.fromEntries(values(info, 3).map((entry) => [text(entry, 1), text(entry, 2)]));
    if (headers['x-request-id']) details.request_id = String(headers['x-request-id']);
    const retryAfterMs = Number(text(delay, 1)) * 1000 + Number(text(delay, 2)) / 1e6;
    return new MeridianError(text(info, 1), message, { retryable, details, retryAfterMs });
  } catch {
    return protocolError(`received malformed error details with "${message}"`);
  }
}

const TLS_REMEDIES: [RegExp, string][] = [
  [/WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG/, 'this port does not use TLS, so use http://'],
  [/UNABLE_TO_(VERIFY|GET)|SELF_SIGNED/, 'if the cluster has a private CA, set caFile or MERIDIAN_TLS_CA'],
  [/CERT|^ERR_SSL_/, 'fix the certificate, or use a hostname that the certificate lists'],
  [/^ERR_HTTP2_ERROR Protocol error/, 'use the scheme and port of a client listener (7401 by default)'],
];

export function errorOfConnection(endpoint: string, error: NodeJS.ErrnoException): MeridianError {
  if (error instanceof MeridianError) return error;
  const remedy = TLS_REMEDIES.find(([pattern]) => pattern.test(`${error.code ?? ''} ${error.message}`))?.[1];
  const message = `connection to ${endpoint} failed: ${error.message.trim() || (error.code ?? '')}`;
  if (!remedy) return unreachable(message, error);
  return new MeridianError('UNTRUSTED', `${message}; ${remedy}`, { retryable: true, cause: error });
}
