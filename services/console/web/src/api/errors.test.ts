import { Code, ConnectError } from '@connectrpc/connect';
import { expect, test } from 'vitest';
import { ErrorInfoSchema } from '../gen/google/rpc/error_details_pb';
import { isPermanentError, toApiError } from './errors';

test('reports a rejection with its reason and documented remedy', () => {
  const value = { reason: 'PERMISSION_DENIED', domain: 'meridian', metadata: { request_id: '7f' } };
  const error = new ConnectError('no', Code.PermissionDenied, undefined, [{ desc: ErrorInfoSchema, value }]);
  expect(toApiError(error)).toMatchObject({
    reason: 'PERMISSION_DENIED',
    message: 'no',
    requestId: '7f',
    isRetryable: false,
  });
  expect(toApiError(error).remedy).toContain('owner');
  expect(isPermanentError(error)).toBe(true);
});

test('reports an unreachable node as retryable', () => {
  const error = ConnectError.from(new TypeError('Failed to fetch'), Code.Internal);
  expect(toApiError(error)).toMatchObject({ reason: 'NO_ANSWER', isRetryable: true });
  expect(isPermanentError(error)).toBe(false);
  expect(toApiError(new ConnectError('', Code.Unavailable))).toMatchObject({
    reason: 'UNAVAILABLE',
    isRetryable: true,
  });
});
