import { Link } from '@tanstack/react-router';
import { useHasPermission } from '../api/permissions';
import { SYSTEM_TENANT } from './tenants';

const EXACT_MATCH = { exact: true, includeSearch: false };

/**
 * Tabs for current streams, deleted streams and gaps. Shown only to callers who can manage the tenant's
 * streams.
 */
export function StreamsTabs({ tenant }: { tenant: string | undefined }) {
  const canSettle =
    useHasPermission('manage-streams', `${tenant ?? 'default'}/*`) && tenant !== SYSTEM_TENANT;
  if (!canSettle) return null;
  return (
    <nav className="tabs" aria-label="Stream lists">
      <Link to="/streams" search={{ tenant }} activeOptions={EXACT_MATCH}>
        All
      </Link>
      <Link to="/streams/deleted" search={{ tenant }} activeOptions={EXACT_MATCH}>
        Deleted
      </Link>
      <Link to="/streams/gaps" search={{ tenant }} activeOptions={EXACT_MATCH}>
        Missed events
      </Link>
    </nav>
  );
}
