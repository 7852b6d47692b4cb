// Converts failed calls into errors for display, with a suggested remedy.

import { REMEDIES } from 'virtual:reasons';
import { Code, ConnectError } from '@connectrpc/connect';
import { ErrorInfoSchema } from '../gen/google/rpc/error_details_pb';
import type { Error as ErrorMessage } from '../gen/meridian/v1/common_pb';

export interface ApiError {
  /** The stable error reason listed in the manual, such as PERMISSION_DENIED. */
  reason: string;
  message: string;
  /** The suggested fix, or empty if there is none. */
  remedy: string;
  /** Identifies the request in the audit stream. */
  requestId: string | undefined;
  /** Whether the same request may succeed later. */
  isRetryable: boolean;
  /** Whether the session has ended, in which case the shell shows the login dialog. */
  isSessionExpired?: boolean;
}

const RETRYABLE_CODES = new Set([Code.Unavailable, Code.ResourceExhausted, Code.DeadlineExceeded]);

export function toApiError(error: unknown): ApiError {
  const connectError = ConnectError.from(error);
  const info = connectError.findDetails(ErrorInfoSchema)[0];
  if (info !== undefined) {
    return {
      reason: info.reason,
      message: connectError.rawMessage,
      remedy: REMEDIES[info.reason] ?? '',
      requestId: info.metadata.request_id,
      isRetryable: RETRYABLE_CODES.has(connectError.code),
      isSessionExpired: needsLogin(connectError),
    };
  }
  if (isUnreachable(connectError)) {
    return {
      reason: 'NO_ANSWER',
      message: 'This node is unreachable.',
      remedy: 'Start the node, or open the console on another node.',
      requestId: undefined,
      isRetryable: true,
    };
  }
  if (connectError.code === Code.Unimplemented) {
    return {
      reason: 'UNIMPLEMENTED',
      message: "This node's version does not support this request.",
      remedy: 'Upgrade the node, or open the console on a newer node.',
      requestId: undefined,
      isRetryable: false,
    };
  }
  return {
    reason: codeName(connectError.code),
    message: connectError.rawMessage,
    remedy: REMEDIES[codeName(connectError.code)] ?? '',
    requestId: undefined,
    isRetryable: RETRYABLE_CODES.has(connectError.code),
  };
}

/** Converts an error that is part of a response. */
export function fromErrorMessage({ code, reason, message }: ErrorMessage): ApiError {
  const remedy = REMEDIES[reason] ?? '';
  return { reason, message, remedy, requestId: undefined, isRetryable: RETRYABLE_CODES.has(code) };
}

/** Whether the caller has to log in (again). */
export function needsLogin(error: unknown): boolean {
  return error instanceof ConnectError && error.code === Code.Unauthenticated;
}

/** Whether the node's region does not store the stream or tenant, because it is restricted to other regions. */
export function isRestrictedElsewhere(error: unknown): boolean {
  return (
    error instanceof ConnectError &&
    error.findDetails(ErrorInfoSchema)[0]?.metadata.allowed_regions !== undefined
  );
}

/** Whether a retry would fail again and only add noise to the audit stream. */
export function isPermanentError(error: unknown): boolean {
  return (
    error instanceof ConnectError &&
    [Code.Unauthenticated, Code.PermissionDenied, Code.Unimplemented, Code.InvalidArgument].includes(
      error.code,
    )
  );
}

/** Browsers report an unreachable node only as a failed fetch, with a `TypeError`. */
function isUnreachable(error: ConnectError): boolean {
  return error.cause instanceof TypeError || error.code === Code.DeadlineExceeded;
}

/** `PermissionDenied` → `PERMISSION_DENIED`. */
function codeName(code: Code): string {
  return Code[code].replace(/(?<=[a-z])(?=[A-Z])/g, '_').toUpperCase();
}
