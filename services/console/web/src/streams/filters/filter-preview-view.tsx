// The recent events that match a filter.

import { useQuery } from '@tanstack/react-query';
import { useMemo } from 'react';
import { useBackend } from '../../api/backend';
import { toQueryResult } from '../../api/calls';
import { usePermission } from '../../api/permissions';
import { formatCount } from '../../text/format';
import { type Column, DataTable } from '../../ui/data-table';
import { ErrorAlert } from '../../ui/error-alert';
import { Preview } from '../events/event-table';
import type { EventItem } from '../events/item';
import { newestFirst } from '../events/search-state';
import type { StreamRef } from '../events/subscription';
import { escapeInvisible, preview } from '../events/text';
import { type EventDecoder, useEventDecoder } from '../events/use-decoded';
import { useOrigins } from '../origins';
import { previewFilter, previewSummary, previewWarnings } from './filter-preview';
import styles from './filters.module.css';

const MAX_SHOWN_MATCHES = 5;
const MAX_HEADER_VALUE_BYTES = 40;

/** Previews a filter that the node has accepted. */
export function FilterPreview({ source, filter }: { source: StreamRef; filter: string }) {
  const { transport } = useBackend();
  const nameOf = useOrigins()?.nameOf ?? String;
  const canRead = usePermission('consume', `${source.tenant}/${source.stream}`);
  const decoder = useEventDecoder(source);
  const columns = useMemo(() => buildColumns(decoder), [decoder]);
  const { data: state, apiError } = toQueryResult(
    useQuery({
      queryKey: ['filter preview', source, filter],
      queryFn: ({ signal }) => previewFilter(transport, source, filter, nameOf, signal),
      enabled: canRead === true,
      gcTime: 0,
    }),
  );
  const rows = useMemo(
    () =>
      newestFirst(state?.items ?? [])
        .filter((item) => item.kind === 'event')
        .slice(0, MAX_SHOWN_MATCHES),
    [state],
  );
  if (canRead === false) {
    return <p className="muted">To preview the filter, you need permission to consume {source.stream}.</p>;
  }
  if (apiError !== undefined) return <ErrorAlert apiError={apiError} />;
  if (state === undefined) return <p role="status">Testing the filter on recent events…</p>;
  return (
    <section className={`stack tight ${styles.preview}`} aria-label="Filter preview">
      <p role="status">
        {previewSummary(state)}
        {state.matches > rows.length && ` Showing the newest ${formatCount(rows.length)}.`}
      </p>
      {previewWarnings(state).map((text) => (
        <p key={text} className="notice name">
          {text}
        </p>
      ))}
      {rows.length > 0 && (
        <DataTable
          label="Matching events"
          columns={columns}
          rows={rows}
          rowKey={({ number }) => String(number)}
          total={rows.length}
        />
      )}
    </section>
  );
}

function buildColumns(decoder: EventDecoder): Column<EventItem>[] {
  return [
    {
      id: 'key',
      header: 'Key',
      width: '18%',
      cell: ({ event }) => <Preview decoder={decoder} event={event} part="key" />,
    },
    {
      id: 'headers',
      header: 'Headers',
      width: '27%',
      cell: ({ event }) => <bdi dir="ltr">{event.headers.map(headerText).join(', ')}</bdi>,
    },
    {
      id: 'value',
      header: 'Value',
      cell: ({ event }) => <Preview decoder={decoder} event={event} part="value" />,
    },
  ];
}

function headerText({ key, value }: EventItem['event']['headers'][number]): string {
  return escapeInvisible(key) + (value === undefined ? '' : `: ${preview(value, MAX_HEADER_VALUE_BYTES)}`);
}
