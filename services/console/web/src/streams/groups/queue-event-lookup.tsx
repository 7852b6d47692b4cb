import { useRpcQuery } from '../../api/calls';
import { useTopology } from '../../cluster/use-topology';
import { QueueService } from '../../gen/meridian/v1/queues_pb';
import { CommandLine } from '../../ui/command-line';
import { ErrorAlert } from '../../ui/error-alert';
import { Panel } from '../../ui/page';
import { StatusBadge } from '../../ui/status-badge';
import { TextField } from '../../ui/text-field';
import { useNow } from '../../ui/use-now';
import type { StreamRef } from '../events/subscription';
import { escapeInvisible } from '../events/text';
import { origins } from '../origins';
import { useTenantArgs } from '../tenants';
import {
  describeQueuedEvent,
  type EventPosition,
  formatPosition,
  laneOf,
  parsePosition,
} from './queued-event';

interface QueueEventLookupProps {
  source: StreamRef;
  queue: string;
  /** The event's position in URL syntax. */
  requested: string | undefined;
  onQueryChange: (event: string | undefined) => void;
}

/** Looks up the delivery state of one event in a queue. */
export function QueueEventLookup({ source, queue, requested, onQueryChange }: QueueEventLookupProps) {
  const topology = useTopology().data;
  const regions = topology && [...topology.regions, ...topology.removedRegions];
  const now = useNow(1000);
  const tenantArgs = useTenantArgs(source.tenant);
  const position = requested === undefined ? undefined : parsePosition(requested);
  const lane = position && laneOf(position, regions ?? []);
  const { data, apiError } = useRpcQuery(
    QueueService.method.getQueuedEvent,
    { stream: { ...source }, group: queue, ...(lane && { lane, offset: position.offset }) },
    { enabled: lane !== undefined, refetchIntervalMs: 5000 },
  );
  const status = data && lane && describeQueuedEvent(data, origins(regions ?? []).nameOf, now);
  return (
    <Panel title="Look up an event">
      <div className="fields">
        <TextField
          label="Event"
          hint="Enter PARTITION/REGION/OFFSET, or paste an event or a dead letter as JSON."
          placeholder="3/us/17"
          error={requested && errorOf(position, regions !== undefined && lane === undefined)}
          value={requested ?? ''}
          // Reduce a pasted event to its position, to keep the URL short.
          onChange={(text) =>
            onQueryChange(text.includes('{') ? (shortened(text) ?? text) : text || undefined)
          }
        />
      </div>
      {position !== undefined && lane !== undefined && (
        <>
          <ErrorAlert apiError={apiError} />
          {status !== undefined && (
            <p role="status">
              <StatusBadge tone={status.tone}>{escapeInvisible(status.text)}</StatusBadge>
            </p>
          )}
          <CommandLine
            words={['queue', 'explain', source.stream, queue, formatPosition(position), ...tenantArgs]}
          />
        </>
      )}
    </Panel>
  );
}

function shortened(text: string): string | undefined {
  const position = parsePosition(text);
  return position && formatPosition(position);
}

function errorOf(position: EventPosition | undefined, isRegionMissing: boolean): string | undefined {
  if (position === undefined) return 'Expected PARTITION/REGION/OFFSET, for example 3/us/17.';
  return isRegionMissing ? `Region ${position.region} does not exist.` : undefined;
}
