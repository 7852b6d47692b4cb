// URL search parameters of the region page: the open dialog and the state of the shard table.

import { enumParam, positiveIntParam, textParam } from '../text/search-params';

export const ACTIONS = [
  'drain',
  'undo',
  'move',
  'replace',
  'remove',
  'restore',
  'failover',
  'failback',
  'replicas',
  'remove-region',
  'pause',
  'resume',
  'unpin',
] as const;

export type Action = (typeof ACTIONS)[number];

export interface RegionSearch {
  /** The open dialog. */
  do?: Action | undefined;
  /** The node that the dialog applies to. */
  node?: number | undefined;
  /** The shard that the dialog applies to, such as `us/3`. */
  shard?: string | undefined;
  /** Lists healthy shards too. */
  shards?: 'all' | undefined;
  /** The sort order of the shard table. */
  sort?: string | undefined;
}

export function parseRegionSearch(search: Record<string, unknown>): RegionSearch {
  return {
    do: enumParam(search.do, ACTIONS),
    node: positiveIntParam(search.node),
    shard: textParam(search.shard),
    shards: enumParam(search.shards, ['all']),
    sort: textParam(search.sort),
  };
}
