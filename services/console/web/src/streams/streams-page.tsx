import { getRouteApi } from '@tanstack/react-router';
import { Layers, Plus, SearchX } from 'lucide-react';
import { useCallback } from 'react';
import { usePages } from '../api/pages';
import { CoverageNotice } from '../cluster/coverage-notice';
import { ListStreamStatsRequest_Sort, StatsService, type StreamStats } from '../gen/meridian/v1/stats_pb';
import { pluralise } from '../text/format';
import { CommandLine } from '../ui/command-line';
import { DataTable } from '../ui/data-table';
import { EmptyState, Page, Panel } from '../ui/page';
import { SearchField } from '../ui/search-field';
import { parseSort } from '../ui/sorting';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { CreateDialog } from './create-dialog';
import { AsyncApiButton } from './schemas/async-api-button';
import { COLUMNS, ROW_HEIGHT } from './stream-columns';
import styles from './streams.module.css';
import { useCanCreateStream, useTenant, useTenantArgs } from './tenants';

const route = getRouteApi('/streams');
const DEFAULT_SORT = 'name';
const POLL_INTERVAL_MS = 5000;
/** A narrow table shows the name and the sorted column. If that is the name, it shows the size. */
const COLUMNS_BY_NAME = COLUMNS.map(({ hideBelow, ...column }) =>
  column.id === 'size' || hideBelow === undefined ? column : { ...column, hideBelow },
);

const rowKey = ({ stream }: StreamStats) => String(stream?.id);

/** Lists a tenant's streams with their statistics, loading pages on demand. */
export function StreamsPage() {
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const tenant = useTenant();
  const canCreate = useCanCreateStream(tenant);
  const open = (action: 'create' | undefined) =>
    void navigate({ search: (before) => ({ ...before, do: action }) });
  return (
    <Page
      title="Streams"
      description="Open a stream to see its events, schemas, consumer groups and queues."
      headerExtra={
        <span className="row">
          {tenant !== undefined && <AsyncApiButton tenant={tenant} />}
          {canCreate && (
            <button type="button" className="primary" onClick={() => open('create')}>
              <Plus className="icon" />
              Create stream…
            </button>
          )}
        </span>
      }
    >
      {tenant === undefined ? <p role="status">Loading…</p> : <StreamsPanel key={tenant} tenant={tenant} />}
      {canCreate && tenant !== undefined && search.do === 'create' && (
        <CreateDialog tenant={tenant} initial={search.q} onClose={() => open(undefined)} />
      )}
    </Page>
  );
}

function StreamsPanel({ tenant }: { tenant: string }) {
  const { q, sort } = route.useSearch();
  const navigate = route.useNavigate();
  const [order] = parseSort(sort);
  const sortKey =
    COLUMNS.find(({ id }) => id === order?.id)?.sortKey ?? ListStreamStatsRequest_Sort.UNSPECIFIED;
  const streams = usePages(
    StatsService.method.listStreamStats,
    (pageToken) => ({
      tenant,
      nameContains: q ?? '',
      sort: sortKey,
      descending: order?.desc ?? false,
      pageToken,
    }),
    ({ streams, nextPageToken, total, coverage }) => ({
      rows: streams,
      next: nextPageToken,
      total: Number(total),
      summary: coverage,
    }),
    { refetchIntervalMs: POLL_INTERVAL_MS, rowKey },
  );
  const { rows, total = rows.length, summary: coverage, isLoading, isPlaceholder } = streams;
  const change = useCallback(
    (to: { q?: string | undefined; sort?: string | undefined }) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace: true }),
    [navigate],
  );
  const onSort = (to: string | undefined) => change({ sort: to === DEFAULT_SORT ? undefined : to });
  return (
    <Panel
      title="Streams"
      headerExtra={
        <>
          <SearchField
            label="Search streams"
            value={q ?? ''}
            onChange={(text) => change({ q: text === '' ? undefined : text })}
          />
          <select
            className={styles.sort}
            aria-label="Sort streams"
            value={order?.id ?? DEFAULT_SORT}
            onChange={({ target: { value } }) => onSort(value === DEFAULT_SORT ? value : `-${value}`)}
          >
            {COLUMNS.filter(({ serverSort }) => serverSort).map(({ id, header }) => (
              <option key={id} value={id}>
                Sort: {header}
              </option>
            ))}
          </select>
          <p className="muted" role="status">
            {isLoading && streams.apiError !== undefined
              ? ''
              : isLoading || isPlaceholder
                ? 'Searching…'
                : `${pluralise(total, 'stream')}${q === undefined ? '' : ` with “${q}” in the name`}`}
          </p>
        </>
      }
    >
      <StaleDataNotice
        query={{ data: isLoading ? undefined : rows, at: streams.at, apiError: streams.apiError }}
      />
      <CoverageNotice coverage={coverage} />
      {rows.length > 0 ? (
        <div className={styles.list}>
          <DataTable
            label="Streams"
            columns={sortKey === ListStreamStatsRequest_Sort.UNSPECIFIED ? COLUMNS_BY_NAME : COLUMNS}
            rows={rows}
            rowKey={rowKey}
            rowHeight={ROW_HEIGHT}
            sort={sort}
            defaultSort={DEFAULT_SORT}
            onSort={onSort}
            // Always virtualise: rows keep one height, and a long name cannot crowd out other columns.
            total={total}
            onEnd={streams.loadMore}
            onScroll={streams.onScroll}
          />
        </div>
      ) : (
        !isLoading && <NoStreams tenant={tenant} q={q} />
      )}
    </Panel>
  );
}

function NoStreams({ tenant, q }: { tenant: string; q: string | undefined }) {
  const canCreate = useCanCreateStream(tenant);
  const tenantArgs = useTenantArgs(tenant);
  if (q !== undefined) {
    return (
      <EmptyState icon={SearchX} title="No matching streams">
        Check the spelling, or switch to another tenant.
      </EmptyState>
    );
  }
  return (
    <EmptyState
      icon={Layers}
      title={canCreate ? 'Create your first stream' : 'No streams'}
      action={canCreate && <CommandLine words={['stream', 'create', 'orders', ...tenantArgs]} />}
    >
      {canCreate
        ? 'This tenant has no streams yet. Select Create stream, or run:'
        : 'This tenant has no streams that you can view. Switch to another tenant, or ask an owner for access.'}
    </EmptyState>
  );
}
