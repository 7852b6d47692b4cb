// URL search parameters of the group list and of a group's page.

import { enumParam, textParam } from '../text/search-params';

type Search = Record<string, unknown>;

export const HEALTH_FILTERS = ['stalled', 'rebalancing', 'stable', 'empty', 'unknown'] as const;

export type HealthFilter = (typeof HEALTH_FILTERS)[number];

/** The filters and the order of a group table. */
export interface GroupFilters {
  /** Search text for the name of the group or of its stream. */
  q?: string | undefined;
  health?: HealthFilter | undefined;
  kind?: 'group' | 'queue' | undefined;
  region?: string | undefined;
  /** Defaults to `-lag`. */
  sort?: string | undefined;
}

export function parseGroupFilters(search: Search): GroupFilters {
  return {
    q: textParam(search.q),
    health: enumParam(search.health, HEALTH_FILTERS),
    kind: enumParam(search.kind, ['group', 'queue']),
    region: textParam(search.region),
    sort: textParam(search.sort),
  };
}

export function parseGroupList(search: Search): GroupFilters & { tenant?: string | undefined } {
  return { ...parseGroupFilters(search), tenant: textParam(search.tenant) };
}

const ACTIONS = ['reset', 'delete', 'settings', 'redrive', 'filter'] as const;

export interface GroupSearch {
  /** The group's region. Defaults to the region of the node that serves the console. */
  region?: string | undefined;
  /** The open dialog. */
  do?: (typeof ACTIONS)[number] | undefined;
  /** For a queue, the position of the event to look up. */
  event?: string | undefined;
  /** For a queue, the original position of the open dead letter. */
  letter?: string | undefined;
}

export function parseGroup(search: Search): GroupSearch {
  return {
    region: textParam(search.region),
    do: enumParam(search.do, ACTIONS),
    event: textParam(search.event),
    letter: textParam(search.letter),
  };
}
