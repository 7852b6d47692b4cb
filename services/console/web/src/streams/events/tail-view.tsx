// The latest events of a stream, followed by new ones as they are published.

import { useQueryClient } from '@tanstack/react-query';
import { useEffect, useMemo, useRef, useSyncExternalStore } from 'react';
import { useBackend, useClient } from '../../api/backend';
import { needsLogin, toApiError } from '../../api/errors';
import { SESSION_KEY, useSession } from '../../api/session';
import { EventService } from '../../gen/meridian/v1/events_pb';
import { formatCount, formatDuration, formatEventRate, pluralise } from '../../text/format';
import { CommandLine } from '../../ui/command-line';
import { ErrorAlert } from '../../ui/error-alert';
import { EmptyState, Panel } from '../../ui/page';
import { StatusBadge } from '../../ui/status-badge';
import { useNow } from '../../ui/use-now';
import type { Origins } from '../origins';
import { useTenantArgs } from '../tenants';
import { EventTable, type EventViewProps } from './event-table';
import styles from './events.module.css';
import type { EventsPageSearch } from './events-search';
import { ExportButtons } from './export-buttons';
import { FromField, START } from './from-field';
import { recentStart } from './recent';
import { latestFrom, parseFrom, RECENT } from './start-position';
import { type StreamRef, Subscription } from './subscription';
import { type Snapshot, Tail } from './tail';

/** Beyond this lag, the status changes from "live" to "catching up". */
const MAX_LIVE_LAG_MS = 3000;

interface TailViewProps extends EventViewProps {
  /** The start position in URL syntax. */
  from: string;
  /** Shows only the latest event of each key. */
  isLatest: boolean;
  onChange: (change: EventsPageSearch) => void;
  onRestart: () => void;
}

export function TailView({ from: selected, isLatest, onChange, onRestart, ...view }: TailViewProps) {
  const { source, origins } = view;
  const from = isLatest ? latestFrom(selected) : selected;
  const { tail, snapshot: visible, isStreamEmpty } = useTail(source, from, isLatest, origins);
  const tenantArgs = useTenantArgs(source.tenant);
  const { phase, items } = visible;
  return (
    <Panel
      title="Events from all regions, newest first"
      headerExtra={
        <span className="row">
          {phase === 'reading' ? (
            <button type="button" onClick={() => tail.pause()}>
              Pause
            </button>
          ) : (
            <button type="button" className="primary" onClick={() => tail.run()}>
              Resume
            </button>
          )}
          <button type="button" onClick={onRestart}>
            Restart
          </button>
        </span>
      }
    >
      <div className="fields">
        <FromField
          key={String(isLatest)}
          from={from}
          {...(isLatest && { presets: [START], hasTime: false })}
          onChange={(to) => onChange({ from: to === RECENT ? undefined : to })}
        />
        <label className={`check ${styles.latest}`}>
          <input
            type="checkbox"
            checked={isLatest}
            onChange={({ target }) => onChange({ latest: target.checked || undefined })}
          />
          Latest by key
        </label>
      </div>
      {isLatest && (
        <p className="muted">
          Shows the latest event for each key, plus all events without a key. A key is omitted if its latest
          event is a tombstone (an event without a value). After this initial list, each new event is added as
          a new row, so a key can be listed more than once.
        </p>
      )}
      <div className="row">
        <TailStatus snapshot={visible} />
        <ExportButtons name={source.stream} items={items.toReversed()} cursor={visible.cursor} />
      </div>
      {visible.error !== undefined && <ErrorAlert apiError={toApiError(visible.error)} />}
      {items.length > 0 ? (
        <EventTable key={String(isLatest)} {...view} items={items} />
      ) : (
        <EmptyState>
          {phase === 'reading' ? (
            <WaitingMessage snapshot={visible} from={from} isStreamEmpty={isStreamEmpty} />
          ) : (
            'No events received.'
          )}
        </EmptyState>
      )}
      <CommandLine
        words={[
          'consume',
          source.stream,
          '--from',
          from === RECENT ? 'end' : from,
          ...(isLatest ? ['--latest-by-key'] : []),
          '--with-metadata',
          ...tenantArgs,
        ]}
      />
    </Panel>
  );
}

function useTail({ tenant, stream }: StreamRef, from: string, isLatest: boolean, origins: Origins) {
  const client = useClient(EventService);
  const { transport } = useBackend();
  const cache = useQueryClient();
  const names = useRef(origins);
  useEffect(() => {
    names.current = origins;
  }, [origins]);
  const recent = useMemo(() => recentStart(transport, { tenant, stream }), [transport, tenant, stream]);
  // Replace the subscription without remounting, so that the checkbox keeps the focus.
  const tail = useMemo(() => {
    // An invalid position in the URL also selects the latest events.
    const place = parseFrom(from, Date.now()) ?? recent;
    const subscription = new Subscription(client, { tenant, stream }, place, isLatest);
    return new Tail(subscription, (region) => names.current.nameOf(region));
  }, [client, recent, tenant, stream, from, isLatest]);
  useEffect(() => {
    tail.run();
    return () => tail.pause();
  }, [tail]);
  const visible = useSyncExternalStore(tail.subscribe, tail.snapshot);
  const { isAuthenticated } = useSession();
  const wasLoggedOut = useRef(false);
  useEffect(() => {
    if (isAuthenticated && wasLoggedOut.current && tail.snapshot().phase === 'ended') tail.run();
    wasLoggedOut.current = !isAuthenticated;
  }, [isAuthenticated, tail]);
  const isLoggedOut = needsLogin(visible.error);
  useEffect(() => {
    if (isLoggedOut) void cache.invalidateQueries({ queryKey: SESSION_KEY });
  }, [isLoggedOut, cache]);
  return { tail, snapshot: visible, isStreamEmpty: recent.isStreamEmpty };
}

/** Shows the subscription's status and the counts of read and evicted events. */
function TailStatus({ snapshot: visible }: { snapshot: Snapshot }) {
  const { phase, isCaughtUp, read, dropped, rate, lastMs } = visible;
  const now = useNow(1000);
  const late = lastMs === undefined ? 0 : now - Number(lastMs);
  const isLate = phase === 'reading' && !isCaughtUp && late > MAX_LIVE_LAG_MS;
  return (
    <div className="row">
      {phase === 'reading' ? (
        visible.error !== undefined ? (
          <StatusBadge tone="busy">reconnecting</StatusBadge>
        ) : isLate ? (
          <StatusBadge tone="busy">catching up: {formatDuration(late)} behind</StatusBadge>
        ) : (
          <StatusBadge tone="good">live</StatusBadge>
        )
      ) : (
        <StatusBadge tone="quiet">{phase === 'paused' ? 'paused (position saved)' : 'stopped'}</StatusBadge>
      )}
      <span className="muted">
        {pluralise(read, 'event')} read{rate > 0 && `, ${formatEventRate(rate)}`}
        {dropped > 0 && `; ${formatCount(dropped)} older events no longer shown`}
      </span>
    </div>
  );
}

function WaitingMessage({
  snapshot: { isCaughtUp },
  from,
  isStreamEmpty,
}: {
  snapshot: Snapshot;
  from: string;
  isStreamEmpty: boolean;
}) {
  if (from === RECENT) {
    if (!isCaughtUp) return 'Loading…';
    return isStreamEmpty
      ? 'This stream has no events. New events appear here as they are published.'
      : 'No readable events were found. Deleted events, and those of open or aborted transactions, are not shown.';
  }
  return from === 'end'
    ? 'No new events since you opened this page. To see older events, change the From field.'
    : 'No events yet.';
}
