// Converts gRPC statuses and connection failures to errors.

import { isUint8Array } from 'node:util/types';
import { BinaryReader, WireType } from '@bufbuild/protobuf/wire';
import { Code, ConnectError } from '@connectrpc/connect';
import type { UniversalClientResponse } from '@connectrpc/connect/protocol';
import { findTrailerError, validateResponse } from '@connectrpc/connect/protocol-grpc';
import { interrupted, MeridianError, protocolError, RETRYABLE_CODES, Unimplemented, unreachable } from '../errors.js';

/** Without Meridian's error reason, these codes come from a proxy whose own connection has failed. */
const PROXY_CODES = [Code.Canceled, Code.Unknown, Code.Internal];

/** Returns the values of one field of a Protobuf message. It spares the client Google's generated error types. */
function values(message: unknown, field: number): (Buffer | number)[] {
  const found: (Buffer | number)[] = [];
  for (const reader = new BinaryReader(isUint8Array(message) ? message : Buffer.of()); reader.pos < reader.len;) {
    const [number, type] = reader.tag();
    if (number !== field) reader.skip(type);
    else found.push(type === WireType.Varint ? Number(reader.int64()) : Buffer.from(reader.bytes()));
  }
  return found;
}

const text = (message: unknown, field: number) => values(message, field)[0]?.toString() ?? '';

/** Throws if a response's headers have an error status, or are not those of a gRPC response. */
export function checkHeaders({ status, header }: UniversalClientResponse): void {
  const error = errorOfStatus(header, header);
  if (error) throw error;
  try {
    validateResponse(status, header);
  } catch (cause) {
    const message = `received HTTP status ${status} without a gRPC response`;
    throw ConnectError.from(cause).code === Code.Unavailable ? interrupted(message) : protocolError(message);
  }
}

export const errorOfTrailers = ({ trailer, header }: UniversalClientResponse): MeridianError | undefined =>
  errorOfStatus(trailer, header);

/** Converts the failure of a call that has no status, such as RST_STREAM or missing trailers. */
export const errorOfCall = (endpoint: string, cause: unknown): MeridianError =>
  interrupted(`a call to ${endpoint} failed: ${ConnectError.from(cause).rawMessage}`, cause);

function errorOfStatus(fields: Headers, header: Headers): MeridianError | undefined {
  try {
    const status = findTrailerError(fields);
    if (!status) return undefined;
    // Connect accepts a malformed message. Throw for one, so that the call is retried whatever its status code is.
    if (!fields.has('grpc-status-details-bin')) decodeURIComponent(fields.get('grpc-message') ?? '');
    const message = status.rawMessage || `received gRPC status ${Code[status.code]}`;
    const retryable = RETRYABLE_CODES.includes(status.code);
    const detail = (type: string) =>
      status.details.find((any) => 'type' in any && any.type === `google.rpc.${type}`)?.value;
    const [info, delay] = [detail('ErrorInfo'), values(detail('RetryInfo'), 1)[0]];
    if (text(info, 2) !== 'meridian') {
      if (status.code === Code.DeadlineExceeded) return unreachable(message);
      if (status.code === Code.Unimplemented) return protocolError(message, Unimplemented);
      return (retryable || PROXY_CODES.includes(status.code) ? interrupted : protocolError)(message);
    }
    const details = Object.fromEntries(values(info, 3).map((entry) => [text(entry, 1), text(entry, 2)]));
    const requestId = fields.get('x-request-id') ?? header.get('x-request-id');
    if (requestId) details.request_id = requestId;
    const retryAfterMs = Number(text(delay, 1)) * 1000 + Number(text(delay, 2)) / 1e6;
    return new MeridianError(text(info, 1), message, { retryable, details, retryAfterMs });
  } catch {
    // Proxies often do not percent-encode their message.
    const message = `received a malformed gRPC status with "${fields.get('grpc-message') ?? ''}"`;
    return fields.has('grpc-status-details-bin') ? protocolError(message) : interrupted(message);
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
  const wasAccepted = /^(ECONNRESET|EPIPE|ERR_HTTP2_)/.test(error.code ?? '');
  if (!remedy) return (wasAccepted ? interrupted : unreachable)(message, error);
  return new MeridianError('UNTRUSTED', `${message}; ${remedy}`, { retryable: true, cause: error });
}
