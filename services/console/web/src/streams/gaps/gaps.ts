// Describes the events that a region never received, as `meridian gap list` does.

import { formatList } from '../../cluster/node-names';
import type { RegionGap } from '../../gen/meridian/v1/cluster_pb';
import { formatCount } from '../../text/format';
import type { Tone } from '../../ui/status-badge';
import type { Origins } from '../origins';

/** A range of a lane's offsets that a region skipped. */
export interface GapRow {
  /** The region that lacks the events. */
  region: string;
  stream: string;
  partition: number;
  /** The origin: `us`, or `us@1` for an incarnation from before a restore. */
  writer: string;
  first: bigint;
  /** The end offset, exclusive. */
  next: bigint;
  sinceMs: bigint;
  /** The effect on consumers in that region. */
  outcome: GapOutcome;
  /** Regions that were unreachable when the gap was skipped, and may have the events. */
  unreachedRegions: readonly string[];
}

export type GapOutcome =
  /** Consumers never receive the events. */
  | { kind: 'missed' }
  /** Consumers are served from these regions. */
  | { kind: 'elsewhere'; regions: readonly string[] }
  /** The events would be past the region's retention by now. */
  | { kind: 'expired' };

export function gapRow(region: string, gap: RegionGap, { writer }: Pick<Origins, 'writer'>): GapRow {
  const { lane, originRegion, heldBy, isExpired } = gap;
  return {
    region,
    stream: gap.stream,
    partition: lane?.partition ?? 0,
    writer: writer({ region: originRegion, incarnation: lane?.origin?.incarnation ?? 1 }),
    first: gap.first,
    next: gap.next,
    sinceMs: gap.sinceMs,
    outcome:
      heldBy.length > 0 ? { kind: 'elsewhere', regions: heldBy } : { kind: isExpired ? 'expired' : 'missed' },
    unreachedRegions: gap.unasked,
  };
}

/** `1,000 to 23,291`, or `7`. */
export function offsetsText({ first, next }: Pick<GapRow, 'first' | 'next'>): string {
  return next - first <= 1n ? formatCount(first) : `${formatCount(first)} to ${formatCount(next - 1n)}`;
}

export function describeOutcome({
  outcome,
  unreachedRegions,
}: Pick<GapRow, 'outcome' | 'unreachedRegions'>): { tone: Tone; text: string } {
  switch (outcome.kind) {
    case 'elsewhere':
      return { tone: 'good', text: `served from ${formatList(outcome.regions)}` };
    case 'expired':
      return { tone: 'quiet', text: 'none: already past retention' };
    case 'missed': {
      const more =
        unreachedRegions.length === 0
          ? ''
          : `; ${formatList(unreachedRegions)} may have these events but could not be reached`;
      return { tone: 'bad', text: `not delivered${more}` };
    }
  }
}
