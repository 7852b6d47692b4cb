// The events of a queue that are waiting for their own delivery time.

import { Link } from '@tanstack/react-router';
import { useMemo } from 'react';
import { useRpcQuery } from '../api/calls';
import { QueueService } from '../gen/meridian/v1/queues_pb';
import type { StreamRef } from '../streams/events/subscription';
import { useOrigins } from '../streams/origins';
import { formatCount } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { ErrorAlert } from '../ui/error-alert';
import { Panel } from '../ui/page';
import { Time } from '../ui/time';
import { useNow } from '../ui/use-now';
import { type ScheduledRow, scheduledRows } from './scheduled';
import { POLL_INTERVAL_MS } from './use-group';

const MAX_LISTED_EVENTS = 20;

interface ScheduledPanelProps {
  source: StreamRef;
  /** A queue that the console's region serves. */
  queue: string;
  /** The number of scheduled events. */
  total: bigint;
}

export function ScheduledPanel({ source: { tenant, stream }, queue, total }: ScheduledPanelProps) {
  const origins = useOrigins();
  const now = useNow(1000);
  const columns = useMemo(() => buildColumns({ tenant, stream }), [tenant, stream]);
  const { data, apiError, isLoading } = useRpcQuery(
    QueueService.method.listScheduledEvents,
    { stream: { tenant, stream }, group: queue, limit: MAX_LISTED_EVENTS },
    { refetchIntervalMs: POLL_INTERVAL_MS },
  );
  const rows = data && origins ? scheduledRows(data.events, origins.nameOf, now) : [];
  return (
    <Panel title="Scheduled events">
      <ErrorAlert apiError={apiError} />
      {isLoading && <p role="status">Loading…</p>}
      {rows.length > 0 && (
        <DataTable
          label="Scheduled events"
          columns={columns}
          rows={rows}
          rowKey={({ position }) => position}
        />
      )}
      {data && rows.length < total && (
        <p className="muted">
          Showing the next {formatCount(rows.length)} of {formatCount(total)}.
        </p>
      )}
    </Panel>
  );
}

function buildColumns(source: StreamRef): Column<ScheduledRow>[] {
  return [
    {
      id: 'event',
      header: 'Event',
      cell: ({ position }) => (
        <Link to="/streams/$tenant/$stream/events" params={source} search={{ event: position }}>
          {position}
        </Link>
      ),
    },
    { id: 'time', header: 'Delivery time', cell: ({ deliverAtMs }) => <Time at={deliverAtMs} /> },
    { id: 'due', header: 'Due in', numeric: true, cell: ({ dueIn }) => dueIn },
  ];
}
