// Counts the events that each region would delete after a trim or a retention change.

import { formatList } from '../../cluster/node-names';
import type { GetRetentionResponse, KeptLane } from '../../gen/meridian/v1/cluster_pb';
import { pluralise } from '../../text/format';
import { countBetween } from '../offsets';

export interface DeletionPreview {
  answers: readonly GetRetentionResponse[];
  /** Regions that did not respond. */
  unreachable: readonly string[];
}

/** Returns the number of a lane's events that are due for deletion. */
export function dueEvents({ first, keptFrom }: KeptLane): bigint {
  return countBetween(first, keptFrom);
}

export function totalDueEvents({ lanes }: { lanes: readonly KeptLane[] }): bigint {
  return lanes.reduce((all, lane) => all + dueEvents(lane), 0n);
}

/** For example `1,234 events in us and an unknown number in ap`. `undefined` if nothing is deleted. */
export function formatDeletions({ answers: responses, unreachable }: DeletionPreview): string | undefined {
  const description = [
    ...responses
      .filter((response) => totalDueEvents(response) > 0n)
      .map((response) => `${pluralise(totalDueEvents(response), 'event')} in ${response.region}`),
    ...unreachable.map((region) => `an unknown number in ${region}`),
  ];
  return description.length === 0 ? undefined : formatList(description);
}
