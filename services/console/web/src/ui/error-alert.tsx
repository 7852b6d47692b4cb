import type { ApiError } from '../api/errors';
import { Icon } from './icon';

/**
 * Shows a failed call's error and remedy. Renders nothing for an expired session, which the login dialog
 * handles.
 */
export function ErrorAlert({ apiError }: { apiError: ApiError | undefined }) {
  if (apiError === undefined || apiError.isSessionExpired) return null;
  const { reason, message, remedy, requestId } = apiError;
  return (
    <div className="error-alert" role="alert">
      <Icon name="bad" />
      <div>
        <p>{message === '' ? reason : message}</p>
        {remedy !== '' && <p>{remedy}</p>}
        <p className="muted">
          <code>{reason}</code>
          {requestId !== undefined && (
            <>
              {' '}
              request ID <code>{requestId}</code>
            </>
          )}
        </p>
      </div>
    </div>
  );
}
