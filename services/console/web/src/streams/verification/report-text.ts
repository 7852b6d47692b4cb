// Describes a verification report in the words of `meridian verify`.

import { pluralise } from '../../text/format';
import { formatUtc } from '../../text/timestamps';
import { writerName } from '../events/item';
import { countBetween } from '../offsets';
import { canConverge, type LaneReport, type MirrorReport, type Report, unavailableRegions } from './report';

/** Summarises the report, distinguishing mirrors that differ from mirrors that are only behind. */
export function verdict(report: Report): string {
  if (report.agree) {
    const regions = `${pluralise(report.regions.length, 'region')} (${report.regions.map(({ region }) => region).join(', ')})`;
    if (report.lanes.length === 0) return `no events yet in ${regions}`;
    const compared = `${pluralise(report.events, 'event')} in ${pluralise(report.lanes.length, 'lane')}`;
    const clauses = dropped(report);
    if (clauses === '') return `${compared}, byte-identical in ${regions}`;
    if (report.events === 0n) return `0 events compared${clauses}`;
    return `${compared}, byte-identical in the regions that retain them${clauses}`;
  }
  if (!canConverge(report)) return 'the data DIFFERS between regions';
  const copies = report.lanes.flatMap((lane) => lane.copies);
  const isBehind = copies.some(({ status }) => status === 'behind');
  const isUnreachable =
    unavailableRegions(report).length > 0 ||
    copies.some(({ status }) => status === 'unreachable' || status === 'refused');
  const reason = [isBehind && 'some mirrors are behind', isUnreachable && 'some regions are unavailable']
    .filter(Boolean)
    .join(' and ');
  return `cannot complete the verification: ${reason}; the data compared so far is identical`;
}

/** Clauses about the events that only some regions still keep; empty if all keep the same. */
function dropped({ lanes, events }: Report): string {
  const byRegion = new Map<string, bigint>();
  let kept = 0n;
  for (const { copies } of lanes) {
    const end = copies[0]?.end ?? 0n;
    const first = copies.reduce((lowest, { start = end }) => (start < lowest ? start : lowest), end);
    kept += countBetween(first, end);
    for (const { region, start = first } of copies) {
      if (start > first) byRegion.set(region, (byRegion.get(region) ?? 0n) + countBetween(first, start));
    }
  }
  const clauses = [...byRegion].map(
    ([name, count]) =>
      `; region ${name} no longer stores ${pluralise(count, 'event')} (deleted by retention)`,
  );
  if (kept > events && clauses.length > 0) {
    clauses.push(`; only one region retains ${pluralise(kept - events, 'event')}`);
  }
  return clauses.join('');
}

/** Returns a function that names a lane's origin, adding `@N` for all but the region's latest incarnation. */
export function writers({ lanes }: Report): (lane: Pick<LaneReport, 'origin' | 'incarnation'>) => string {
  const last = new Map<string, number>();
  for (const { origin, incarnation } of lanes) last.set(origin, Math.max(incarnation, last.get(origin) ?? 0));
  return ({ origin, incarnation }) => writerName(origin, incarnation, last.get(origin) ?? incarnation);
}

/** Describes a mirror's problem. `undefined` if it has none, or if its whole region is unreachable. */
export function describeProblem(copy: MirrorReport): string | undefined {
  switch (copy.status) {
    case 'behind': {
      const holds = copy.start === copy.end ? 'no events yet' : `offsets ${copy.start}..${copy.end}`;
      return `is behind by ${copy.behindBy} (it has ${holds})`;
    }
    case 'differs':
      return `differs from ${copy.from} at offset ${copy.differsAt}`;
    case 'damaged':
      return copy.damagedAt === undefined
        ? `is damaged: ${copy.damage}`
        : `is damaged at offset ${copy.damagedAt}: ${copy.damage}`;
    case 'refused':
      return `rejected the request: ${copy.error}`;
    default:
      return undefined;
  }
}

/** Returns one line per problem. */
export function listProblems(report: Report): string[] {
  const writer = writers(report);
  const ofRegions = report.regions.flatMap((region) => {
    if (region.status === 'refused') return [`region ${region.region} rejected the request: ${region.error}`];
    return region.status === 'unreachable' ? [`region ${region.region} is unreachable: ${region.error}`] : [];
  });
  const ofCopies = report.lanes.flatMap((lane) =>
    lane.copies.flatMap((copy) => {
      const description = describeProblem(copy);
      return description === undefined
        ? []
        : [`partition ${lane.partition} from ${writer(lane)}: region ${copy.region} ${description}`];
    }),
  );
  return [...ofRegions, ...ofCopies];
}

/** Formats the whole report as text for the clipboard. */
export function formatReport(report: Report, atMs: number): string {
  return [`${report.stream}, ${formatUtc(atMs)}: ${verdict(report)}`, ...listProblems(report)].join('\n');
}
