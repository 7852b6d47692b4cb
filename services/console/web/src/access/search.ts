// URL search parameters of the Access pages.

import { enumParam, textParam } from '../text/search-params';
import { PERMISSIONS, type Permission } from './roles';

type Search = Record<string, unknown>;

/** The inputs of the permission check. */
export interface PermissionCheckSearch {
  /** The principal to check. Defaults to the caller. */
  who?: string | undefined;
  may?: Permission | undefined;
  on?: string | undefined;
}

export function parsePermissionCheck(search: Search): PermissionCheckSearch {
  return { who: textParam(search.who), may: enumParam(search.may, PERMISSIONS), on: textParam(search.on) };
}

export interface ListSearch {
  /** Search text that filters the rows. */
  q?: string | undefined;
  sort?: string | undefined;
  /** The open dialog. */
  do?: 'create' | 'delete' | 'regions' | 'lock' | 'kafka' | 'survival' | undefined;
  /** The key of the row to delete, or the initial value of the create dialog. */
  row?: string | undefined;
}

export function parseList(search: Search): ListSearch {
  return {
    q: textParam(search.q),
    sort: textParam(search.sort),
    do: enumParam(search.do, ['create', 'delete', 'regions', 'lock', 'kafka', 'survival']),
    row: textParam(search.row),
  };
}

export interface GrantsSearch extends ListSearch, PermissionCheckSearch {}

export function parseGrants(search: Search): GrantsSearch {
  return { ...parseList(search), ...parsePermissionCheck(search) };
}

export interface AuditSearch {
  /** The start time, in the syntax of `meridian audit --since`. Defaults to one day ago. */
  since?: string | undefined;
  until?: string | undefined;
  who?: string | undefined;
  /** Search text for method names and resources. */
  what?: string | undefined;
  /** An exact outcome, or `refused` for every failure. */
  outcome?: string | undefined;
}

export function parseAudit(search: Search): AuditSearch {
  return {
    since: textParam(search.since),
    until: textParam(search.until),
    who: textParam(search.who),
    what: textParam(search.what),
    outcome: textParam(search.outcome),
  };
}
