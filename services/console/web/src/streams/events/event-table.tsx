// The table of events that the live tail and the search share.

import { type UIEvent, useCallback, useMemo, useRef, useState } from 'react';
import { formatCount, pluralise } from '../../text/format';
import { type Column, DataTable } from '../../ui/data-table';
import { StatusBadge } from '../../ui/status-badge';
import { Time } from '../../ui/time';
import type { Origins } from '../origins';
import type { EventPart } from '../schemas/contract';
import styles from './events.module.css';
import { excerpt } from './highlight';
import type { EventContent, EventItem, Item } from './item';
import type { StreamRef } from './subscription';
import { preview } from './text';
import { type EventDecoder, useDecoded } from './use-decoded';

export interface EventViewProps {
  source: StreamRef;
  origins: Origins;
  decoder: EventDecoder;
  onOpen: (item: EventItem) => void;
}

interface EventTableProps extends EventViewProps {
  items: readonly Item[];
  /** Shows each value from the first match of this pattern. */
  highlight?: RegExp | undefined;
}

/** Lists events, newest first. The list freezes while the user is scrolled away from the top. */
export function EventTable({ items, highlight, origins, decoder, onOpen }: EventTableProps) {
  const frame = useRef<HTMLDivElement>(null);
  const [frozenItems, setFrozenItems] = useState<readonly Item[]>();
  const onScroll = (event: UIEvent) => {
    const isAtTop = event.target instanceof HTMLElement && event.target.scrollTop <= 0;
    setFrozenItems((before) => (isAtTop ? undefined : (before ?? items)));
  };
  const toTop = useCallback(() => {
    frame.current?.querySelector('[aria-label="Events"]')?.scrollTo({ top: 0 });
    setFrozenItems(undefined);
  }, []);
  const hasStreamOffsets = items.some((item) => item.kind === 'event' && item.streamOffset !== undefined);
  const columns = useMemo(
    () => [
      ...buildColumns(origins, decoder, onOpen, highlight),
      ...(hasStreamOffsets ? [STREAM_OFFSET_COLUMN] : []),
    ],
    [origins, decoder, onOpen, highlight, hasStreamOffsets],
  );
  // A new match of a search can sort below the first row.
  const added = useMemo(() => {
    const shown = new Set(frozenItems);
    return frozenItems === undefined ? 0 : items.filter((item) => !shown.has(item)).length;
  }, [frozenItems, items]);
  return (
    <div ref={frame} className="stack tight" onScrollCapture={onScroll}>
      {added > 0 && (
        <button type="button" onClick={toTop}>
          Show {pluralise(added, 'more event')}
        </button>
      )}
      <DataTable
        label="Events"
        columns={columns}
        rows={frozenItems ?? items}
        rowKey={({ number }) => String(number)}
        // Always virtualise, so that the layout does not jump when the list grows.
        total={items.length}
      />
    </div>
  );
}

const STREAM_OFFSET_COLUMN: Column<Item> = {
  id: 'stream-offset',
  header: 'Stream offset',
  numeric: true,
  width: '8rem',
  cell: (item) => item.kind === 'event' && item.streamOffset !== undefined && formatCount(item.streamOffset),
};

function buildColumns(
  origins: Origins,
  decoder: EventDecoder,
  onOpen: (item: EventItem) => void,
  highlight: RegExp | undefined,
): Column<Item>[] {
  return [
    {
      id: 'time',
      header: 'Time',
      width: '17.5rem',
      cell: (item) =>
        item.kind === 'event' && (
          <button type="button" className={`link ${styles.open}`} onClick={() => onOpen(item)}>
            <span className="visually-hidden">Open event {String(item.event.offset)}, </span>
            <Time at={item.event.timestampMs} precise />
          </button>
        ),
    },
    {
      id: 'key',
      header: 'Key',
      width: '13%',
      cell: (item) => item.kind === 'event' && <Preview decoder={decoder} event={item.event} part="key" />,
    },
    {
      id: 'value',
      header: 'Value',
      cell: (item) =>
        item.kind === 'event' ? (
          <Preview decoder={decoder} event={item.event} part="value" highlight={highlight} />
        ) : (
          <StatusBadge tone="bad" title={item.reason}>
            offsets {formatCount(item.first)} to {formatCount(item.next - 1n)} are lost: {item.reason}
          </StatusBadge>
        ),
    },
    { id: 'origin', header: 'Origin', width: '6.5rem', cell: (item) => origins.writer(item) },
    {
      id: 'partition',
      header: 'Partition',
      numeric: true,
      width: '5.5rem',
      cell: ({ partition }) => partition,
    },
    {
      id: 'offset',
      header: 'Offset',
      numeric: true,
      width: '7rem',
      cell: (item) => formatCount(item.kind === 'event' ? item.event.offset : item.first),
    },
  ];
}

interface PreviewProps {
  decoder: EventDecoder;
  event: EventContent;
  part: EventPart;
  highlight?: RegExp | undefined;
}

export function Preview({ decoder, event, part, highlight }: PreviewProps) {
  const { json, error } = useDecoded(decoder, event, part) ?? {};
  const bytes = useMemo(() => (json ? new TextEncoder().encode(json) : event[part]), [json, event, part]);
  if (bytes === undefined) return <span className="muted">none</span>;
  const [before, match, after] = (highlight && excerpt(bytes, highlight)) ?? [preview(bytes)];
  return (
    <bdi dir="ltr">
      {error && decoder.choice[part] !== 'auto' && (
        <span className="muted" title={error}>
          not decoded:{' '}
        </span>
      )}
      {before}
      {match && <mark className={styles.match}>{match}</mark>}
      {after}
    </bdi>
  );
}
