// URL search parameters of the Events page, including those of a search and of a link to one event.

import { flagParam, positiveIntParam, textParam } from '../../text/search-params';
import { type EventsSearch, parseEvents } from '../search';
import { type DecoderName, decoderParam } from './decoders';
import { parseQuery, type SearchQuery } from './search-query';

export interface EventsPageSearch extends EventsSearch, SearchQuery {
  /** The open event, as `PARTITION/REGION/OFFSET`. */
  event?: string | undefined;
  /** The ID of the stream that `event` belongs to. */
  streamId?: number | undefined;
  keyDecoder?: DecoderName | undefined;
  valueDecoder?: DecoderName | undefined;
  /** Whether the dialog that previews a filter is open. */
  previewFilter?: true | undefined;
}

export function parseEventsPage(search: Record<string, unknown>): EventsPageSearch {
  const { key, text, ...tail } = parseEvents(search);
  // `key` and `text` are short forms of conditions, which links from earlier releases also use.
  const where = search.where ?? [
    { in: 'key', op: 'equals', text: key },
    { in: 'any', op: 'contains', text },
  ];
  return {
    ...tail,
    ...parseQuery({ ...search, where }),
    key: undefined,
    text: undefined,
    event: textParam(search.event),
    streamId: positiveIntParam(search.streamId),
    keyDecoder: decoderParam(search.keyDecoder),
    valueDecoder: decoderParam(search.valueDecoder),
    previewFilter: flagParam(search.previewFilter),
  };
}
