// How many events go in each region, if a stream is trimmed or keeps less. Pure.

import { listed } from '../../cluster/node-names';
import type { GetRetentionResponse, KeptLane } from '../../gen/meridian/v1/cluster_pb';
import { counted } from '../../text/human';

export interface Losses {
  answers: readonly GetRetentionResponse[];
  /** Regions that do not say. */
  silent: readonly string[];
}

/** How many events of a lane are due. */
export function dueOf({ first, keptFrom }: KeptLane): bigint {
  return keptFrom > first ? keptFrom - first : 0n;
}

/** The same of all lanes. */
export function lostOf({ lanes }: { lanes: readonly KeptLane[] }): bigint {
  return lanes.reduce((all, lane) => all + dueOf(lane), 0n);
}

/** `1,234 events in us and an unknown number in ap`; undefined: nothing goes. */
export function lossesText({ answers, silent }: Losses): string | undefined {
  const said = [
    ...answers
      .filter((answer) => lostOf(answer) > 0n)
      .map((answer) => `${counted(lostOf(answer), 'event')} in ${answer.region}`),
    ...silent.map((region) => `an unknown number in ${region}`),
  ];
  return said.length === 0 ? undefined : listed(said);
}
