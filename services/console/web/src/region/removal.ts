// Describes what the forced removal of a region loses.

import { formatList, type NodeNames } from '../cluster/node-names';
import type { RemovalLosses } from '../gen/meridian/v1/topology_pb';
import { pluralise } from '../text/format';

type Losses = Pick<RemovalLosses, 'events' | 'unreachableNodes' | 'unreachableOtherNodes'>;

export function describeLosses(losses: Losses, nameOf: NodeNames): string {
  const { events, unreachableNodes, unreachableOtherNodes } = losses;
  const names = (nodes: readonly number[]) => formatList(nodes.map(nameOf));
  const total =
    unreachableNodes.length > 0
      ? `The loss cannot be counted, because there is no response from ${names(unreachableNodes)}. Any event that has not reached another region will be lost.`
      : `${events === 0n ? 'No events' : pluralise(events, 'event')} would be lost now. The region accepts publishes until you confirm.`;
  return unreachableOtherNodes.length === 0
    ? total
    : `${total} Some of the events may survive on ${names(unreachableOtherNodes)}, which did not respond.`;
}
