// Describes the data that would be lost if a region failed now.

import type { AtRisk, WorldRegion } from '../gen/meridian/v1/cluster_pb';
import { formatBytes, formatDuration, pluralise } from '../text/format';
import type { Tone } from '../ui/status-badge';

/** Events that stay unmirrored for longer than this are considered late. */
const MAX_IN_FLIGHT_MS = 10_000n;
/** The age of a comparison with the other regions is shown from this age on. */
const MAX_RECENT_COMPARISON_MS = 15_000n;

export interface DataAtRisk {
  tone: Tone;
  /** `1,204 events`, `0 events`, `unknown`. */
  summary: string;
  /** For example `1.2 MiB, oldest published 3.4 s ago`, followed by any unknowns. May be empty. */
  details: string;
}

/** Whether the region is not responding, so that its data comes from an earlier report. */
export function isUnreachable({ unreachable, ageMs }: Pick<WorldRegion, 'unreachable' | 'ageMs'>): boolean {
  return unreachable !== '' || ageMs === undefined;
}

/** The risk of an unreachable region is unknown: it may have accepted more events, or already be lost. */
export function regionDataAtRisk(region: Pick<WorldRegion, 'unreachable' | 'ageMs' | 'atRisk'>): DataAtRisk {
  const last = dataAtRisk(region.atRisk);
  if (!isUnreachable(region)) return last;
  const ago =
    region.ageMs === undefined || region.atRisk === undefined
      ? ''
      : `last report: ${last.summary}, ${formatDuration(region.ageMs)} ago`;
  return { tone: last.tone === 'bad' ? 'bad' : 'unknown', summary: 'unknown', details: ago };
}

/**
 * Like `regionDataAtRisk`, for display. Unmirrored events are not a fault while they are in flight, or in a cluster
 * of one region.
 */
export function explainDataAtRisk(
  region: Parameters<typeof regionDataAtRisk>[0],
  regionCount: number,
): DataAtRisk {
  const risk = regionDataAtRisk(region);
  if (risk.tone === 'good') return { ...risk, details: joinDetails('Nothing would be lost', risk.details) };
  if (risk.summary === 'unknown') return risk;
  if (regionCount <= 1) return { ...risk, tone: 'quiet', details: 'There is no other region to mirror them' };
  const isOnlyInFlight =
    risk.tone === 'busy' &&
    region.atRisk !== undefined &&
    isComplete(region.atRisk) &&
    region.atRisk.skippedEvents === 0n &&
    region.atRisk.soleCopies?.events === 0n;
  return isOnlyInFlight ? { ...risk, tone: 'good' } : risk;
}

function isComplete(risk: AtRisk): boolean {
  return risk.unknownShards === 0 && risk.soleCopies?.unknownShards === 0;
}

function joinDetails(...parts: string[]): string {
  return parts.filter((part) => part !== '').join('; ');
}

/** Everything that would be lost: the unmirrored events, and the others that only this region stores. */
export function dataAtRisk(risk: AtRisk | undefined): DataAtRisk {
  if (risk === undefined) return { tone: 'unknown', summary: 'unknown', details: '' };
  const unmirrored = unmirroredEvents(risk);
  const { events = 0n, bytes = 0n, unknownShards = 0, ageMs = 0n } = risk.soleCopies ?? {};
  const details = joinDetails(
    events > 0n && risk.events > 0n
      ? `${unmirrored.summary} unmirrored, ${unmirrored.details}`
      : unmirrored.details,
    events > 0n ? `${pluralise(events, 'event')} (${formatBytes(bytes)}) stored only in this region` : '',
    unknownShards > 0 ? `${pluralise(unknownShards, 'shard')} not compared with other regions` : '',
    risk.soleCopies === undefined ? 'releases before 0.4.0 count only unmirrored events' : '',
    ageMs > MAX_RECENT_COMPARISON_MS ? `compared ${formatDuration(ageMs)} ago` : '',
  );
  const total = risk.events + events;
  if (total === 0n)
    return isComplete(risk) ? { ...unmirrored, details } : { tone: 'unknown', summary: 'unknown', details };
  return {
    tone: unmirrored.tone === 'bad' ? 'bad' : 'busy',
    summary: `${isComplete(risk) ? '' : 'at least '}${pluralise(total, 'event')}`,
    details,
  };
}

function unmirroredEvents(risk: AtRisk): DataAtRisk {
  const { events, unknownShards } = risk;
  const unknownShardsNote = unknownShards === 0 ? '' : `no data for ${pluralise(unknownShards, 'shard')}`;
  if (events === 0n) {
    return unknownShards === 0
      ? { tone: 'good', summary: '0 events', details: '' }
      : { tone: 'unknown', summary: 'unknown', details: `no data for ${pluralise(unknownShards, 'shard')}` };
  }
  const age = risk.ageUnknown ? 'age unknown' : `oldest published ${formatDuration(risk.oldestMs)} ago`;
  const oldest = events === risk.skippedEvents ? 'older than the history of the other regions' : age;
  const isLate = risk.ageUnknown || risk.oldestMs > MAX_IN_FLIGHT_MS;
  return {
    tone: isLate ? 'bad' : 'busy',
    summary: pluralise(events, 'event'),
    details: joinDetails(`${formatBytes(risk.bytes)}, ${oldest}`, unknownShardsNote),
  };
}
