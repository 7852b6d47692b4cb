import { getRouteApi, useRouter } from '@tanstack/react-router';
import { useCallback, useState } from 'react';
import type { Stream } from '../../gen/meridian/v1/streams_pb';
import { PreviewFilterDialog } from '../filters/filter-dialogs';
import { formatPosition } from '../groups/queued-event';
import { type Origins, useOrigins } from '../origins';
import { StreamFrame } from '../stream-frame';
import { decoderParam } from './decoders';
import type { EventsPageSearch } from './events-search';
import type { EventItem } from './item';
import { LinkedEvent } from './linked-event';
import { SearchForm } from './search-form';
import { isEmptyQuery, parseQuery, type SearchQuery } from './search-query';
import { SearchResults } from './search-results';
import { RECENT } from './start-position';
import type { StreamRef } from './subscription';
import { TailView } from './tail-view';
import { useEventDecoder } from './use-decoded';

const route = getRouteApi('/streams/$tenant/$stream/events');

/** Shows the results of the search in the URL or, without one, the latest events. */
export function EventsPage() {
  const source = route.useParams();
  const { do: action } = route.useSearch();
  const navigate = route.useNavigate();
  const origins = useOrigins();
  return (
    <StreamFrame
      source={source}
      action={action}
      onAction={(to) => void navigate({ search: (before) => ({ ...before, do: to }) })}
    >
      {(stream, isStoredHere) =>
        !isStoredHere ? null : origins === undefined ? (
          <p role="status">Loading…</p>
        ) : (
          <Events key={JSON.stringify(source)} source={source} stream={stream} origins={origins} />
        )
      }
    </StreamFrame>
  );
}

function Events({ source, stream, origins }: { source: StreamRef; stream: Stream; origins: Origins }) {
  const params = route.useSearch();
  const { from = RECENT, latest = false, event, keyDecoder, valueDecoder } = params;
  const query = parseQuery(params);
  const streamId = Number(stream.id);
  const navigate = route.useNavigate();
  const [restarts, setRestarts] = useState(0);
  const restart = () => setRestarts(restarts + 1);
  const decoder = useEventDecoder(source, keyDecoder, valueDecoder);
  const [opened, setOpened] = useState<EventItem>();
  const change = useCallback(
    (to: EventsPageSearch) =>
      void navigate({ search: (before) => ({ ...before, ...to }), replace: true, resetScroll: false }),
    [navigate],
  );
  const open = useCallback(
    (item: EventItem) => {
      setOpened(item);
      change({ event: positionOf(item), streamId });
    },
    [change, streamId],
  );
  const router = useRouter();
  const eventUrl = () => {
    const { href } = router.buildLocation({
      to: '/streams/$tenant/$stream/events',
      params: source,
      search: { event, streamId, keyDecoder, valueDecoder },
    });
    return new URL(href, window.location.origin).href;
  };
  const search = (to: SearchQuery) => {
    if (JSON.stringify(to) === JSON.stringify(query)) restart();
    else void navigate({ search: (before) => ({ ...before, ...to }), resetScroll: false });
  };
  const view = { source, origins, decoder, onOpen: open };
  return (
    <>
      <SearchForm
        query={query}
        partitions={stream.settings?.partitions ?? 0}
        decoders={decoder.choice}
        onSearch={search}
        onDecoderChange={(part, name) => change({ [`${part}Decoder`]: decoderParam(name) })}
        onPreviewFilter={() => change({ previewFilter: true })}
      />
      {params.previewFilter && (
        <PreviewFilterDialog source={source} onClose={() => change({ previewFilter: undefined })} />
      )}
      {isEmptyQuery(query) ? (
        <TailView
          key={JSON.stringify([from, restarts])}
          {...view}
          from={from}
          isLatest={latest}
          onChange={change}
          onRestart={restart}
        />
      ) : (
        <SearchResults key={JSON.stringify([query, decoder.choice, restarts])} {...view} query={query} />
      )}
      {event !== undefined && (
        <LinkedEvent
          position={event}
          streamId={params.streamId}
          listed={opened && positionOf(opened) === event ? opened : undefined}
          url={eventUrl()}
          source={source}
          origins={origins}
          decoder={decoder}
          onClose={() => change({ event: undefined, streamId: undefined })}
        />
      )}
    </>
  );
}

function positionOf(item: EventItem): string {
  return formatPosition({ ...item, offset: item.event.offset });
}
