// Summarises the result or the dry run of a region failover.

import {
  type FailOverRegionResponse,
  type LeftBehind,
  LeftBehind_Kind,
} from '../gen/meridian/v1/topology_pb';
import { pluralise } from '../text/format';

type Moves = Pick<FailOverRegionResponse, 'movedCount' | 'movedGroupCount'> & {
  pendingGroupCount?: bigint;
  tenantMoves?: readonly { error: string }[];
};

export function movedTenantCount({ tenantMoves = [] }: Moves): number {
  return tenantMoves.filter(({ error }) => error === '').length;
}

export function movesAnything(moves: Moves): boolean {
  const groupCount = moves.movedGroupCount + (moves.pendingGroupCount ?? 0n);
  return moves.movedCount + groupCount > 0n || movedTenantCount(moves) > 0;
}

/** Returns, for example, `1 tenant, 2 streams and 1 group`. Queues count as groups. */
export function describeMoved(moves: Moves): string {
  const tenants = movedTenantCount(moves);
  const parts = [pluralise(moves.movedCount, 'stream')];
  if (tenants > 0) parts.unshift(pluralise(tenants, 'tenant'));
  if (moves.movedGroupCount > 0n) parts.push(pluralise(moves.movedGroupCount, 'group'));
  return new Intl.ListFormat('en-GB').format(parts);
}

/** Names a group, queue or transaction that does not move, and the consequence. */
export function describeLeftBehind({
  kind,
  tenant,
  stream,
  name,
}: Pick<LeftBehind, 'kind' | 'tenant' | 'stream' | 'name'>): string {
  if (kind === LeftBehind_Kind.TRANSACTION)
    return `Open transaction ${name} of ${tenant}: it can still commit.`;
  const noun = kind === LeftBehind_Kind.QUEUE ? 'queue' : 'group';
  return `Regional ${noun} ${name} of ${tenant}/${stream}: its progress does not apply in other regions.`;
}

/** Explains the groups that neither moved nor failed, because they still have members in region `from`. */
export function describePending(count: bigint, from: string): string {
  return `${pluralise(count, 'group')} still ${count === 1n ? 'has' : 'have'} members in ${from}. Stop those members, and start the consumers in another region. A pending group then moves there automatically.`;
}
