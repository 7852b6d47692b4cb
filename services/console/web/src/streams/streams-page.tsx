import { getRouteApi, Link } from '@tanstack/react-router';
import { useCallback, useMemo } from 'react';
import { usePages } from '../api/pages';
import { type Stream, StreamService } from '../gen/meridian/v1/streams_pb';
import { formatCount, pluralise } from '../text/format';
import { type Column, DataTable } from '../ui/data-table';
import { EmptyState, Page, Panel } from '../ui/page';
import { SearchField } from '../ui/search-field';
import { StaleDataNotice } from '../ui/stale-data-notice';
import { Time } from '../ui/time';
import { CreateDialog } from './create-dialog';
import { escapeInvisible } from './events/text';
import { AsyncApiButton } from './schemas/async-api-button';
import { labelsText } from './settings';
import { StreamsTabs } from './streams-tabs';
import { TenantSelect } from './tenant-select';
import { useCanCreateStream, useTenant } from './tenants';

const route = getRouteApi('/streams');
/** The order in which the node returns streams. */
const DEFAULT_SORT = 'name';
const MAX_ROWS_WHILE_SORTING = 200;

/** Lists a tenant's streams, loading pages on demand. */
export function StreamsPage() {
  const search = route.useSearch();
  const navigate = route.useNavigate();
  const tenant = useTenant(search.tenant);
  const canCreate = useCanCreateStream(tenant);
  const open = (action: 'create' | undefined) =>
    void navigate({ search: (before) => ({ ...before, do: action }) });
  return (
    <Page
      title="Streams"
      headerExtra={
        <span className="row">
          {canCreate && (
            <button type="button" className="primary" onClick={() => open('create')}>
              Create stream…
            </button>
          )}
          {tenant !== undefined && <AsyncApiButton tenant={tenant} />}
        </span>
      }
    >
      <StreamsTabs tenant={tenant} />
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
  const streams = useStreams(tenant, q, sort !== undefined);
  const { rows, total = rows.length, hasMore, isLoading, isPlaceholder } = streams;
  // Any other order needs all pages, because sorting a partial list would mislead.
  const isSorting = sort !== undefined && hasMore;
  const visible = useMemo(
    () => (isSorting ? rows.slice(0, MAX_ROWS_WHILE_SORTING) : rows),
    [isSorting, rows],
  );
  const change = useCallback(
    (to: { q?: string | undefined; sort?: string | undefined; tenant?: string }) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace: true }),
    [navigate],
  );
  return (
    <Panel
      title={`Streams in tenant ${tenant}`}
      headerExtra={
        <>
          <SearchField
            label="Search streams"
            value={q ?? ''}
            onChange={(text) => change({ q: text === '' ? undefined : text })}
          />
          <TenantSelect tenant={tenant} onChange={(name) => change({ tenant: name })} />
        </>
      }
    >
      <StaleDataNotice
        query={{ data: isLoading ? undefined : rows, at: streams.at, apiError: streams.apiError }}
      />
      <p className="muted" role="status">
        {isLoading && streams.apiError !== undefined
          ? ''
          : isLoading || isPlaceholder
            ? 'Searching…'
            : isSorting
              ? `Loading all streams to sort them: ${formatCount(rows.length)} of ${pluralise(total, 'stream')}`
              : `${pluralise(total, 'stream')}${q === undefined ? '' : ` with “${q}” in the name`}`}
      </p>
      {isSorting && (
        <div className="row">
          <progress aria-label="Loading progress" max={total} value={rows.length} />
          <button type="button" className="small" onClick={() => change({ sort: undefined })}>
            Stop
          </button>
        </div>
      )}
      {rows.length > 0 ? (
        <DataTable
          label="Streams"
          columns={COLUMNS}
          rows={visible}
          rowKey={({ id }) => String(id)}
          sort={isSorting ? undefined : sort}
          defaultSort={DEFAULT_SORT}
          onSort={(to) => change({ sort: to === DEFAULT_SORT ? undefined : to })}
          // Always virtualise: rows keep one height, and a long name cannot crowd out other columns.
          total={total}
          onEnd={streams.loadMore}
        />
      ) : (
        !isLoading && (
          <EmptyState>
            {q === undefined ? 'This tenant has no streams yet.' : 'No streams match your search.'}
          </EmptyState>
        )
      )}
    </Panel>
  );
}

function useStreams(tenant: string, q: string | undefined, all: boolean) {
  return usePages(
    StreamService.method.listStreams,
    (pageToken) => ({ tenant, nameContains: q ?? '', pageToken }),
    ({ streams, nextPageToken, total }) => ({ rows: streams, next: nextPageToken, total: Number(total) }),
    { all },
  );
}

const COLUMNS: Column<Stream>[] = [
  {
    id: 'name',
    header: 'Name',
    sortBy: ({ name }) => name?.stream,
    cell: ({ name }) =>
      name && (
        <Link
          to="/streams/$tenant/$stream"
          params={{ tenant: name.tenant, stream: name.stream }}
          title={name.stream}
        >
          {name.stream}
        </Link>
      ),
  },
  {
    id: 'partitions',
    header: 'Partitions',
    numeric: true,
    width: '7rem',
    sortBy: ({ settings }) => settings?.partitions,
    cell: ({ settings }) => formatCount(settings?.partitions ?? 0),
  },
  {
    id: 'labels',
    header: 'Labels',
    width: '30%',
    cell: ({ settings }) => {
      const text = escapeInvisible(labelsText(settings?.labels ?? {}).replaceAll('\n', ', '));
      return (
        <bdi dir="ltr" title={text}>
          {text}
        </bdi>
      );
    },
  },
  {
    id: 'created',
    header: 'Created',
    width: '12rem',
    sortBy: ({ createdAtMs }) => createdAtMs,
    cell: ({ createdAtMs }) => <Time at={createdAtMs} />,
  },
];
