import { Link } from '@tanstack/react-router';
import { pluralise } from '../text/format';
import { StatusBadge } from '../ui/status-badge';

/** A warning that a region missed events, linked to the list of gaps. */
export function MissedLink({ region, events }: { region: string; events: number }) {
  return (
    <StatusBadge tone="bad">
      <Link to="/streams/gaps" search={{ region }}>
        {pluralise(events, 'event')} missed
      </Link>
    </StatusBadge>
  );
}
