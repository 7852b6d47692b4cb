// What the addresses of these pages say.

import { choice, flag, positive, text } from '../text/address';

type Search = Record<string, unknown>;

export interface StreamsSearch {
  /** Whose streams; absent: the caller's own tenant. */
  tenant?: string | undefined;
  /** In their names. */
  q?: string | undefined;
  sort?: string | undefined;
  do?: 'create' | undefined;
}

export function parseStreams(search: Search): StreamsSearch {
  return {
    tenant: text(search.tenant),
    q: text(search.q),
    sort: text(search.sort),
    do: choice(search.do, ['create']),
  };
}

export interface DeletedSearch {
  tenant?: string | undefined;
  /** The deleted stream whose events are to be given up. */
  forget?: number | undefined;
}

export function parseDeleted(search: Search): DeletedSearch {
  return { tenant: text(search.tenant), forget: positive(search.forget) };
}

export interface GapsSearch {
  tenant?: string | undefined;
  /** The region that misses them; absent: all. */
  region?: string | undefined;
  sort?: string | undefined;
}

export function parseGaps(search: Search): GapsSearch {
  return { tenant: text(search.tenant), region: text(search.region), sort: text(search.sort) };
}

/** What can be done with a stream from each of its pages. */
export type StreamAction = 'publish' | 'change' | 'trim' | 'delete';

export interface StreamSearch {
  do?: StreamAction | undefined;
}

export function parseStream(search: Search): StreamSearch {
  return { do: choice(search.do, ['publish', 'change', 'trim', 'delete']) };
}

export interface LanesSearch extends StreamSearch {
  /** A partition or a region. */
  q?: string | undefined;
  sort?: string | undefined;
}

export function parseLanes(search: Search): LanesSearch {
  return { ...parseStream(search), q: text(search.q), sort: text(search.sort) };
}

export interface EventsSearch extends StreamSearch {
  /** Where reading begins, as `meridian consume --from` takes it; absent: at the end. */
  from?: string | undefined;
  /** Only the latest event of each key. */
  latest?: true | undefined;
  key?: string | undefined;
  text?: string | undefined;
}

export function parseEvents(search: Search): EventsSearch {
  return {
    ...parseStream(search),
    from: text(search.from),
    latest: flag(search.latest),
    key: text(search.key),
    text: text(search.text),
  };
}
