// The consumers that are furthest behind and the streams that grew most, in one tenant.

import { Link } from '@tanstack/react-router';
import type { ReactNode } from 'react';
import { type QueryResult, useRpcQuery } from '../api/calls';
import { CoverageNotice } from '../cluster/coverage-notice';
import {
  type GroupHealth,
  ListGroupStatsRequest_Sort,
  ListStreamStatsRequest_Sort,
  StatsService,
} from '../gen/meridian/v1/stats_pb';
import { GroupLink } from '../groups/group-link';
import { HealthBadge } from '../groups/health-badge';
import { StreamLink } from '../streams/stream-columns';
import { formatBytes, pluralise } from '../text/format';
import { EmptyState, Panel } from '../ui/page';
import { StaleDataNotice } from '../ui/stale-data-notice';
import styles from './overview.module.css';

const TOP = { descending: true, pageSize: 5 };
const POLL_INTERVAL_MS = 10_000;

/** Queries the groups and queues with the most lag, optionally only those with one health. */
export function useLaggingGroups(tenant: string | undefined, health?: GroupHealth) {
  return useRpcQuery(
    StatsService.method.listGroupStats,
    { ...TOP, stream: { tenant: tenant ?? '' }, sort: ListGroupStatsRequest_Sort.LAG_EVENTS, health },
    { refetchIntervalMs: POLL_INTERVAL_MS, enabled: tenant !== undefined },
  );
}

export function TopPanels({ tenant }: { tenant: string }) {
  const groups = useLaggingGroups(tenant);
  const streams = useRpcQuery(
    StatsService.method.listStreamStats,
    { ...TOP, tenant, sort: ListStreamStatsRequest_Sort.GROWTH },
    { refetchIntervalMs: POLL_INTERVAL_MS },
  );
  return (
    <>
      <CoverageNotice coverage={streams.data?.coverage} />
      <div className={styles.rankings}>
        <Ranking
          title="Consumers furthest behind"
          more={<Link to="/groups">All groups</Link>}
          query={groups}
          empty={`No consumer group or queue in tenant ${tenant} has lag.`}
          format={(events) => pluralise(events, 'event')}
          rows={groups.data?.groups.map((stats) => ({
            key: `${stats.stream?.stream}/${stats.region}/${stats.group}`,
            name: (
              <>
                <GroupLink stats={stats} />{' '}
                <span className="muted">
                  {stats.stream?.stream} · {stats.region}
                </span>
              </>
            ),
            status: <HealthBadge health={stats.health} />,
            value: Number(stats.lag?.events ?? 0),
          }))}
        />
        <Ranking
          title="Fastest-growing streams (24 h)"
          more={
            <Link to="/streams" search={{ sort: '-growth' }}>
              All streams
            </Link>
          }
          query={streams}
          empty={`Nothing was published in tenant ${tenant} in the last 24 hours.`}
          format={(bytes) => `+${formatBytes(bytes)}`}
          rows={streams.data?.streams.map(({ stream, writtenBytes24h }) => ({
            key: String(stream?.id),
            name: <StreamLink stream={stream} />,
            value: Number(writtenBytes24h),
          }))}
        />
      </div>
    </>
  );
}

interface RankingProps {
  title: string;
  /** A link to the full list. */
  more: ReactNode;
  query: QueryResult<unknown>;
  /** The largest value first. Rows with the value 0 are omitted. */
  rows: readonly { key: string; name: ReactNode; status?: ReactNode; value: number }[] | undefined;
  format: (value: number) => string;
  empty: string;
}

function Ranking({ title, more, query, rows: all, format, empty }: RankingProps) {
  const rows = all?.filter(({ value }) => value > 0);
  const largest = rows?.[0]?.value;
  return (
    <Panel title={title} headerExtra={more}>
      <StaleDataNotice query={query} />
      {query.isLoading && <p role="status">Loading…</p>}
      {rows?.length === 0 && <EmptyState>{empty}</EmptyState>}
      {largest !== undefined && (
        <ol className={styles.ranking} aria-label={title}>
          {rows?.map(({ key, name, status, value }) => (
            <li key={key} style={{ backgroundSize: `${(100 * value) / largest}% 3px, 100% 3px` }}>
              <span className="truncate">{name}</span>
              {status}
              <strong>{format(value)}</strong>
            </li>
          ))}
        </ol>
      )}
    </Panel>
  );
}
