// A proof in plain words, as `meridian verify` says it.

import { counted } from '../../text/human';
import { utc } from '../../text/moments';
import { writerName } from '../events/item';
import { type CopyReport, type LaneReport, mayHeal, type Report, silentRegions } from './report';

/** What it comes to: that some copies differ is another matter than that some are late. */
export function verdict(report: Report): string {
  if (report.agree) {
    const regions = `${counted(report.regions.length, 'region')} (${report.regions.map(({ region }) => region).join(', ')})`;
    if (report.lanes.length === 0) return `no events yet in ${regions}`;
    const compared = `${counted(report.events, 'event')} in ${counted(report.lanes.length, 'lane')}`;
    const clauses = dropped(report);
    if (clauses === '') return `${compared}, byte-identical in ${regions}`;
    if (report.events === 0n) return `0 events compared${clauses}`;
    return `${compared}, byte-identical in the regions that retain them${clauses}`;
  }
  if (!mayHeal(report)) return 'the data DIFFERS between regions';
  const copies = report.lanes.flatMap((lane) => lane.copies);
  const isBehind = copies.some(({ status }) => status === 'behind');
  const isSilent =
    silentRegions(report).length > 0 ||
    copies.some(({ status }) => status === 'unreachable' || status === 'refused');
  const why = [isBehind && 'some mirrors are behind', isSilent && 'some regions are unavailable']
    .filter(Boolean)
    .join(' and ');
  return `cannot complete the verification: ${why}; the data compared so far is identical`;
}

/** Clauses about the events that only some regions still keep; empty if all keep the same. */
function dropped({ lanes, events }: Report): string {
  const byRegion = new Map<string, bigint>();
  let kept = 0n;
  for (const { copies } of lanes) {
    const end = copies[0]?.end ?? 0n;
    const first = copies.reduce((lowest, { start = end }) => (start < lowest ? start : lowest), end);
    kept += end - first;
    for (const { region, start = first } of copies) {
      if (start > first) byRegion.set(region, (byRegion.get(region) ?? 0n) + start - first);
    }
  }
  const clauses = [...byRegion].map(
    ([name, count]) => `; region ${name} no longer stores ${counted(count, 'event')} (deleted by retention)`,
  );
  if (kept > events && clauses.length > 0) {
    clauses.push(`; only one region retains ${counted(kept - events, 'event')}`);
  }
  return clauses.join('');
}

/** The incarnation of each region that wrote last: what it wrote before has the number beside the name. */
export function writers({ lanes }: Report): (lane: Pick<LaneReport, 'origin' | 'incarnation'>) => string {
  const last = new Map<string, number>();
  for (const { origin, incarnation } of lanes) last.set(origin, Math.max(incarnation, last.get(origin) ?? 0));
  return ({ origin, incarnation }) => writerName(origin, incarnation, last.get(origin) ?? incarnation);
}

/** What is wrong with a copy; undefined for what was said of the whole region. */
export function complaint(copy: CopyReport): string | undefined {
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

/** All that was found out of order, a line each. */
export function complaints(report: Report): string[] {
  const writer = writers(report);
  const ofRegions = report.regions.flatMap((region) => {
    if (region.status === 'refused') return [`region ${region.region} rejected the request: ${region.error}`];
    return region.status === 'unreachable' ? [`region ${region.region} is unreachable: ${region.error}`] : [];
  });
  const ofCopies = report.lanes.flatMap((lane) =>
    lane.copies.flatMap((copy) => {
      const said = complaint(copy);
      return said === undefined
        ? []
        : [`partition ${lane.partition} from ${writer(lane)}: region ${copy.region} ${said}`];
    }),
  );
  return [...ofRegions, ...ofCopies];
}

/** The whole result, to be copied into a letter. */
export function asText(report: Report, atMs: number): string {
  return [`${report.stream}, ${utc(atMs)}: ${verdict(report)}`, ...complaints(report)].join('\n');
}
