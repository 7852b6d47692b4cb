// URL search parameters of a stream's Groups page.

import { enumParam, textParam } from '../../text/search-params';
import { parseStream, type StreamAction } from '../search';

/** The group and queue dialogs. Except for the create dialogs, they apply to the selected group. */
export type GroupAction = (typeof ACTIONS)[number];

const ACTIONS = [
  'create-group',
  'create-queue',
  'reset-group',
  'delete-group',
  'queue-settings',
  'redrive',
] as const;

export interface GroupsSearch {
  do?: StreamAction | GroupAction | undefined;
  /** The group whose details are shown. */
  group?: string | undefined;
  /** For a queue, the position of the event to look up. */
  event?: string | undefined;
  sort?: string | undefined;
}

export function parseGroups(search: Record<string, unknown>): GroupsSearch {
  return {
    do: parseStream(search).do ?? groupAction(search.do),
    group: textParam(search.group),
    event: textParam(search.event),
    sort: textParam(search.sort),
  };
}

export function groupAction(action: unknown): GroupAction | undefined {
  return enumParam(action, ACTIONS);
}
