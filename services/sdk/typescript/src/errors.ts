// Defines the client's errors, and validates options.

import type { Error as ErrorMessage } from './gen/meridian/v1/common_pb.js';
import { REMEDIES } from './gen/reasons.js';

/** The stable reason of an error. Newer nodes can return reasons that are not listed here. */
export type Reason =
  | keyof typeof REMEDIES
  | 'UNREACHABLE'
  | 'UNTRUSTED'
  | 'FOREIGN'
  | 'BAD_SETTINGS'
  | 'CLOSED'
  | 'BUFFER_FULL'
  | 'PARTITIONS_LOST'
  | 'HANDLING_TOO_LONG'
  | 'GAP'
  | 'UNDECODABLE'
  | (string & {});

/** The optional fields of a {@link MeridianError}. */
export interface ErrorFields {
  retryable?: boolean;
  details?: Readonly<Record<string, string>>;
  retryAfterMs?: number;
  cause?: unknown;
}

/** An error from a node or from the client. Match on `reason`: the message can change between releases. */
export class MeridianError extends Error {
  override name = 'MeridianError';
  /** Whether the same request may succeed later. The client has already retried it. */
  readonly retryable: boolean;
  /** Machine-readable details, such as a limit or the `request_id` in the audit stream. */
  readonly details: Readonly<Record<string, string>>;
  /** The retry delay that the node asked for, or 0. */
  readonly retryAfterMs: number;
  /** How to fix an error from a node. The client's own errors have the remedy in their message. */
  readonly advice: string | undefined;

  constructor(
    readonly reason: Reason,
    message: string,
    fields: ErrorFields = {},
  ) {
    super(message, fields.cause === undefined ? undefined : { cause: fields.cause });
    this.retryable = fields.retryable ?? false;
    this.details = fields.details ?? {};
    this.retryAfterMs = fields.retryAfterMs ?? 0;
    this.advice = (REMEDIES as Record<string, string>)[reason];
  }
}

/** The failure of a published event. */
export class PublishError extends MeridianError {
  override name = 'PublishError';

  constructor(
    error: MeridianError,
    /** Whether the event may have been stored despite the error. Publishing it again can then create a duplicate. */
    readonly mayBeStored: boolean,
  ) {
    super(error.reason, error.message, error);
  }
}

/** The peer accepted the connection, and then closed it or failed the call, as a proxy does when it reloads. */
export class Interruption extends MeridianError {}

/** The peer does not know the RPC. */
export class Unimplemented extends MeridianError {}

/** Receives the client's warnings. `console`, pino and winston all have this method. */
export interface Logger {
  warn(message: string): void;
}

/** The gRPC codes DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED and UNAVAILABLE. */
export const RETRYABLE_CODES = [4, 8, 14];

export function errorOfMessage({ reason, message, code, metadata, retryAfterMs }: ErrorMessage): MeridianError {
  const retryable = RETRYABLE_CODES.includes(code);
  return new MeridianError(reason, message, { retryable, details: metadata, retryAfterMs: Number(retryAfterMs) });
}

export function messageOf(error: unknown): string {
  if (error instanceof MeridianError) return `${error.reason}: ${error.message}`;
  if (error instanceof Error) return error.message;
  return typeof error === 'string' ? error : `a thrown ${typeof error}`;
}

export function asMeridianError(error: unknown, reason: Reason = 'INTERNAL'): MeridianError {
  return error instanceof MeridianError ? error : new MeridianError(reason, messageOf(error), { cause: error });
}

export function hasReason(error: unknown, ...reasons: Reason[]): error is MeridianError {
  return error instanceof MeridianError && reasons.includes(error.reason);
}

/** Whether the error came from the connection rather than from a node. */
export const isLocal = (error: MeridianError) => ['UNREACHABLE', 'UNTRUSTED', 'FOREIGN'].includes(error.reason);
export const unreachable = (message: string, cause?: unknown) =>
  new MeridianError('UNREACHABLE', message, { retryable: true, cause });
export const interrupted = (message: string, cause?: unknown): MeridianError =>
  new Interruption('UNREACHABLE', message, { retryable: true, cause });
export const closedError = (what: string) => new MeridianError('CLOSED', `the ${what} is closed; create a new one`);
export const settingsError = (message: string) => new MeridianError('BAD_SETTINGS', message);
export const protocolError = (message: string, type = MeridianError) =>
  new type('FOREIGN', `${message}; check that the endpoint is the client listener of a Meridian node`);
export const tooOldError = (feature: string) =>
  new MeridianError('VERSION_UNSUPPORTED', `the node is too old for ${feature}; upgrade all nodes to 0.4.0 or later`);
export const explainUnimplemented = (error: MeridianError, feature: string) =>
  error instanceof Unimplemented ? tooOldError(feature) : error;
export const asRetryable = ({ reason, message, details }: MeridianError) =>
  new MeridianError(reason, message, { retryable: true, details });
/** Whether the region is being removed, or does not store the stream. */
export const excludesRegion = ({ details }: MeridianError) => Boolean(details.closed ?? details.allowed_regions);

/** Returns an integer option after checking its range. */
export function inRange(name: string, value: number, min: number, max: number, reason: Reason = 'BAD_SETTINGS') {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw new MeridianError(reason, `invalid ${name} ${String(value)}: expected an integer from ${min} to ${max}`);
}
