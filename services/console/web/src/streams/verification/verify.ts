// Verifies that every region stores the same bytes of a stream, as `meridian verify` does. Each mirror
// computes digests from its disk, and this module compares digests and end offsets. All I/O goes through
// `Mirror`.

import type { Lane } from '../../gen/meridian/v1/common_pb';
import { countBetween } from '../offsets';
import type { LaneReport, MirrorReport, MirrorStatus, RegionReport, RegionStatus, Report } from './report';

/** Frames of a lane whose first offset is in [start, end). */
export interface Range {
  lane: Lane;
  start: bigint;
  end: bigint;
}

/** The range of a lane that one region stores. */
export interface Extent extends Range {
  /** The name of the lane's origin region. */
  origin: string;
}

export interface Digest {
  blake3: Uint8Array;
  events: bigint;
  /** The first unreadable offset and the cause. */
  damaged?: { at: bigint; damage: string } | undefined;
}

/** A failure to read from a mirror. */
export class ReadError extends Error {
  constructor(
    readonly kind: 'unreachable' | 'refused' | 'damaged',
    message: string,
  ) {
    super(message);
  }
}

export interface ReadTotals {
  events: bigint;
  bytes: bigint;
}

/** One region's data for one stream. Failures are returned as `ReadError` values. */
export interface Mirror {
  region: string;
  lanes(): Promise<readonly Extent[] | ReadError>;
  /** Returns one result per range, in order. `onProgress` receives the totals read so far. */
  digests(
    ranges: readonly Range[],
    onProgress: (read: ReadTotals) => void,
  ): Promise<readonly (Digest | ReadError)[]>;
}

export interface Progress extends ReadTotals {
  /** The total number of events to read, over all mirrors. */
  of: bigint;
}

/** A lane and each region's range of it. A range is `undefined` if the region could not be queried. */
interface LaneExtents {
  lane: Lane;
  origin: string;
  extents: (OffsetRange | undefined)[];
}

interface OffsetRange {
  start: bigint;
  end: bigint;
}

/** The result of reading one mirror's range, or `undefined` if it was not queried. */
type DigestResult =
  | { kind: 'digest'; digest: string }
  | { kind: 'damaged'; at: bigint | undefined; damage: string; digest: string | undefined }
  | { kind: 'failed'; error: ReadError }
  | undefined;

/** The number of times retention may interfere with a read before the lane counts as damaged. */
const MAX_TRIM_RETRIES = 3;
/** The number of times a lane is reread while its digests differ and keep changing. */
const MAX_CHANGING_LANE_REREADS = 3;
/** The number of lanes searched for differences concurrently. */
const LANE_CONCURRENCY = 4;

export async function verify(
  stream: string,
  copies: readonly Mirror[],
  onProgress: (progress: Progress) => void = () => {},
): Promise<Report> {
  const responses = await Promise.all(copies.map((copy) => copy.lanes()));
  const whole = collectLanes(responses);
  await refreshLaggingEnds(copies, whole);
  const laneExtents = [...whole, ...whole.flatMap(earlierParts)];
  const read = await readAll(copies, laneExtents, onProgress);
  for (let pass = 0; pass < MAX_TRIM_RETRIES; pass += 1) {
    if (!(await rereadTrimmedLanes(copies, laneExtents, read))) break;
  }
  await rereadDifferingLanes(copies, laneExtents, read);
  const regions = copies.map(
    (copy, index): RegionReport => ({ region: copy.region, ...statusOf(responses[index], index, read) }),
  );
  const parts = await mapConcurrently(laneExtents, LANE_CONCURRENCY, (lane, index) =>
    checkLane(copies, regions, lane, read[index] ?? []),
  );
  const earlier = parts.slice(whole.length);
  const lanes = parts.slice(0, whole.length).map((lane) => earlier.reduce(withFaults, lane));
  return {
    agree: regions.every(({ status }) => status === 'answered') && lanes.every(({ agree }) => agree),
    events: laneExtents.map(commonRange).reduce((sum, { start, end }) => sum + countBetween(start, end), 0n),
    stream,
    regions,
    lanes,
  };
}

/**
 * Returns the ranges before the common one that at least two mirrors still store, each with only those
 * mirrors.
 */
function earlierParts(laneExtents: LaneExtents): LaneExtents[] {
  const until = commonRange(laneExtents).start;
  const extents = laneExtents.extents.map((extent) => {
    if (extent === undefined) return undefined;
    // biome-ignore lint/complexity/useMathMinMax: Math.min does not take bigints
    const end = extent.end < until ? extent.end : until;
    return extent.start < end ? { start: extent.start, end } : undefined;
  });
  if (extents.filter((extent) => extent !== undefined).length < 2) return [];
  const part = { ...laneExtents, extents };
  return [part, ...earlierParts(part)];
}

/** Adds the faults found in an earlier range to its lane's report. */
function withFaults(lane: LaneReport, part: LaneReport): LaneReport {
  const isSameOrigin = lane.origin === part.origin && lane.incarnation === part.incarnation;
  if (!isSameOrigin || lane.partition !== part.partition) return lane;
  const isIntact = ({ status }: MirrorReport) => status === 'ok' || status === 'behind';
  const copies = lane.copies.map((copy, index): MirrorReport => {
    const other = part.copies[index];
    if (other?.start === undefined || isIntact(other) || !isIntact(copy)) return copy;
    return { ...other, start: copy.start, end: copy.end };
  });
  return { ...lane, agree: copies.every(({ status }) => status === 'ok'), copies };
}

/** Lists every lane of any region. A responding region that omits a lane has an empty range of it. */
function collectLanes(responses: readonly (readonly Extent[] | ReadError)[]): LaneExtents[] {
  const unnamed = () =>
    responses.map((response) => (response instanceof ReadError ? undefined : { start: 0n, end: 0n }));
  const lanes = new Map<string, LaneExtents>();
  for (const [region, extents] of responses.entries()) {
    if (extents instanceof ReadError) continue;
    for (const { lane, origin, start, end } of extents) {
      const key = nameOf(lane);
      const laneExtents = lanes.get(key) ?? { lane, origin, extents: unnamed() };
      laneExtents.extents[region] = { start, end };
      lanes.set(key, laneExtents);
    }
  }
  return [...lanes.values()].sort((a, b) => order(a.lane, b.lane));
}

/**
 * Regions respond at different times while events arrive, so any of them, even the origin, can appear behind.
 * Those regions are queried again, and ends are capped at the highest end of the first round.
 */
async function refreshLaggingEnds(
  copies: readonly Mirror[],
  laneExtents: readonly LaneExtents[],
): Promise<void> {
  const lags = ({ extents }: LaneExtents, region: number) =>
    (extents[region]?.end ?? maxEnd(extents)) < maxEnd(extents);
  const requested = copies.map(async (copy, region) => {
    if (!laneExtents.some((lane) => lags(lane, region))) return;
    const response = await copy.lanes();
    if (response instanceof ReadError) return;
    const ends = new Map(response.map(({ lane, end }) => [nameOf(lane), end]));
    return [region, ends] as const;
  });
  for (const [region, ends] of (await Promise.all(requested)).filter((entry) => entry !== undefined)) {
    for (const { lane, extents } of laneExtents) {
      const extent = extents[region];
      const [end = 0n] = [ends.get(nameOf(lane)) ?? 0n, maxEnd(extents)].sort(compare);
      if (extent !== undefined) extent.end = largest([extent.end, end]);
    }
  }
}

/**
 * Retention can delete the start of a lane before it is read, which looks like damage. Reads such lanes again
 * from their new start, and returns whether there were any.
 */
async function rereadTrimmedLanes(
  copies: readonly Mirror[],
  laneExtents: readonly LaneExtents[],
  read: DigestResult[][],
): Promise<boolean> {
  const damaged = laneExtents.flatMap((lane, index) =>
    read[index]?.some((entry) => entry?.kind === 'damaged')
      ? [{ lane, at: index, before: commonRange(lane).start }]
      : [],
  );
  if (damaged.length === 0) return false;
  const responses = await Promise.all(copies.map((copy) => copy.lanes()));
  for (const [region, response] of responses.entries()) {
    if (response instanceof ReadError) continue;
    const starts = new Map(response.map(({ lane, start }) => [nameOf(lane), start]));
    for (const { lane } of damaged) {
      const extent = lane.extents[region];
      if (extent === undefined) continue;
      const [start = 0n] = [starts.get(nameOf(lane.lane)) ?? 0n, extent.end].sort(compare);
      extent.start = largest([extent.start, start]);
    }
  }
  const later = damaged.filter(({ lane, before }) => commonRange(lane).start > before);
  const again = await readAll(
    copies,
    later.map(({ lane }) => lane),
    () => {},
  );
  for (const [index, { at }] of later.entries()) read[at] = again[index] ?? [];
  return later.length > 0;
}

/**
 * Rereads the lanes that differ until they agree or each region repeats its digest. A region that answers
 * late may have compacted more than the others had.
 */
async function rereadDifferingLanes(
  copies: readonly Mirror[],
  laneExtents: readonly LaneExtents[],
  read: DigestResult[][],
): Promise<void> {
  const digestsOf = (results: readonly DigestResult[] = []) =>
    results.flatMap((result) => (result?.kind === 'digest' ? [result.digest] : []));
  const differs = (index: number) => new Set(digestsOf(read[index])).size > 1;
  let pending = [...laneExtents.entries()].filter(([index]) => differs(index));
  for (let pass = 0; pass < MAX_CHANGING_LANE_REREADS; pass += 1) {
    const lanes = pending.map(([, lane]) => lane);
    const rereads = await readAll(copies, lanes, () => {});
    pending = pending.filter(([index], position) => {
      const [before, after] = [digestsOf(read[index]), digestsOf(rereads[position])];
      // A failed reread does not refute a difference.
      if (after.length < before.length) return false;
      read[index] = rereads[position] ?? [];
      return differs(index) && after.join() !== before.join();
    });
  }
}

function maxEnd(extents: LaneExtents['extents']): bigint {
  return largest(extents.map((extent) => extent?.end ?? 0n));
}

function nameOf({ partition, origin }: Lane): string {
  return `${partition}/${origin?.region}.${origin?.incarnation}`;
}

function order(a: Lane, b: Lane): number {
  return (
    a.partition - b.partition ||
    (a.origin?.region ?? 0) - (b.origin?.region ?? 0) ||
    (a.origin?.incarnation ?? 0) - (b.origin?.incarnation ?? 0)
  );
}

/** Returns the range that all responding mirrors store. */
function commonRange({ lane, extents }: LaneExtents): Range {
  const held = extents.filter((extent) => extent !== undefined);
  const start = largest(held.map((extent) => extent.start));
  // If the ranges do not overlap, the common range is empty.
  const [end = 0n] = held.map((extent) => extent.end).sort(compare);
  return { lane, start, end: largest([start, end]) };
}

function largest(numbers: readonly bigint[]): bigint {
  return [...numbers].sort(compare).at(-1) ?? 0n;
}

/** Compares bigints, which Math.max does not accept. */
function compare(a: bigint, b: bigint): number {
  return a < b ? -1 : Number(a > b);
}

/**
 * Reads the common range of every lane from all mirrors concurrently. Results are indexed by lane, then
 * mirror.
 */
async function readAll(
  copies: readonly Mirror[],
  laneExtents: readonly LaneExtents[],
  onProgress: (progress: Progress) => void,
): Promise<DigestResult[][]> {
  // Skip regions that could not be queried.
  const lanesToRead = copies.map((_, region) =>
    laneExtents.filter(({ extents }) => extents[region] !== undefined),
  );
  const of = lanesToRead
    .flat()
    .map(commonRange)
    .reduce((sum, { start, end }) => sum + countBetween(start, end), 0n);
  const read: ReadTotals[] = copies.map(() => ({ events: 0n, bytes: 0n }));
  const progressReporter = (region: number) => (amount: ReadTotals) => {
    read[region] = amount;
    const sum = (part: (amount: ReadTotals) => bigint) =>
      read.map(part).reduce((all, entry) => all + entry, 0n);
    onProgress({ events: sum(({ events }) => events), bytes: sum(({ bytes }) => bytes), of });
  };
  const readouts = await Promise.all(
    copies.map(async (copy, region) => {
      const lanes = lanesToRead[region] ?? [];
      const ranges = lanes.map(commonRange);
      const digests = ranges.length === 0 ? [] : await copy.digests(ranges, progressReporter(region));
      return new Map(lanes.map((lane, index) => [lane, readout(ranges[index] as Range, digests[index])]));
    }),
  );
  return laneExtents.map((lane) => readouts.map((of) => of.get(lane)));
}

function readout({ start, end }: Range, digest: Digest | ReadError | undefined): DigestResult {
  if (digest === undefined)
    return { kind: 'failed', error: new ReadError('refused', 'the node returned no digest') };
  if (digest instanceof ReadError) {
    return digest.kind === 'damaged'
      ? { kind: 'damaged', at: undefined, damage: digest.message, digest: undefined }
      : { kind: 'failed', error: digest };
  }
  const hex = hexOf(digest.blake3);
  if (digest.damaged !== undefined) return { kind: 'damaged', ...digest.damaged, digest: hex };
  // Fewer events than offsets means damage. More events can be read if the last frame extends past the end of
  // the shortest mirror; the framing then differs, which is reported as a difference.
  if (digest.events < end - start) {
    const damage = `read ${digest.events} events from offsets ${start} to ${end}, expected ${end - start}`;
    return { kind: 'damaged', at: undefined, damage, digest: hex };
  }
  return { kind: 'digest', digest: hex };
}

async function checkLane(
  copies: readonly Mirror[],
  regions: readonly RegionReport[],
  laneExtents: LaneExtents,
  readouts: readonly DigestResult[],
): Promise<LaneReport> {
  const range = commonRange(laneExtents);
  const end = maxEnd(laneExtents.extents);
  const baseline = reference(copies, readouts, laneExtents.origin);
  const reports = copies.map(async (copy, index): Promise<MirrorReport> => {
    const [extent, read] = [laneExtents.extents[index], readouts[index]];
    const held = { region: copy.region, start: extent?.start, end: extent?.end };
    const digest = read?.kind === 'failed' ? undefined : read?.digest;
    const compare = async (): Promise<MirrorStatus> => {
      if (read === undefined) return unqueriedStatus(regions[index]);
      if (read.kind === 'damaged') return { status: 'damaged', damagedAt: read.at, damage: read.damage };
      if (read.kind === 'failed') {
        return read.error.kind === 'unreachable'
          ? { status: 'unreachable' }
          : { status: 'refused', error: read.error.message };
      }
      const other = baseline === undefined ? undefined : copies[baseline.at];
      if (other !== undefined && baseline?.digest !== read.digest) {
        return {
          status: 'differs',
          differsAt: await firstDifference(copy, other, range),
          from: other.region,
        };
      }
      const behindBy = extent === undefined || extent.end === end ? 0n : countBetween(extent.end, end) || 1n;
      return behindBy > 0n ? { status: 'behind', behindBy } : { status: 'ok' };
    };
    return { ...held, digest, ...(await compare()) };
  });
  const compared = await Promise.all(reports);
  const { lane, origin } = laneExtents;
  const agree = compared.every(({ status }) => status === 'ok');
  return {
    partition: lane.partition,
    origin,
    incarnation: lane.origin?.incarnation ?? 1,
    agree,
    copies: compared,
  };
}

/** Returns a region's status. A region that listed its lanes can still become unreachable during the read. */
function statusOf(
  response: readonly Extent[] | ReadError | undefined,
  at: number,
  read: readonly DigestResult[][],
): RegionStatus {
  if (response instanceof ReadError) {
    return { status: response.kind === 'unreachable' ? 'unreachable' : 'refused', error: response.message };
  }
  const unreachable = read.flatMap((lane) => {
    const entry = lane[at];
    return entry?.kind === 'failed' && entry.error.kind === 'unreachable' ? [entry.error] : [];
  })[0];
  return unreachable === undefined
    ? { status: 'answered' }
    : { status: 'unreachable', error: unreachable.message };
}

function unqueriedStatus(region: RegionReport | undefined): MirrorStatus {
  return region?.status === 'refused'
    ? { status: 'refused', error: region.error }
    : { status: 'unreachable' };
}

/** Picks the mirror to compare the others with: the origin, or else one with the most common digest. */
function reference(
  copies: readonly Mirror[],
  readouts: readonly DigestResult[],
  origin: string,
): { at: number; digest: string } | undefined {
  const digests = readouts.flatMap((read, index) =>
    read?.kind === 'digest' ? [{ at: index, digest: read.digest }] : [],
  );
  const own = digests.find(({ at }) => copies[at]?.region === origin);
  if (own !== undefined) return own;
  const matchCount = ({ digest }: { digest: string }) =>
    digests.filter((other) => other.digest === digest).length;
  const max = Math.max(0, ...digests.map(matchCount));
  return digests.find((entry) => matchCount(entry) === max);
}

/**
 * Bisects a range whose digests differ to find the first offset of the first differing frame. Each mirror
 * reads the range about twice. If a mirror fails, returns the start of the remaining range.
 */
async function firstDifference(a: Mirror, b: Mirror, { lane, start, end }: Range): Promise<bigint> {
  let [low, high] = [start, end];
  while (high - low > 1n) {
    const middle = low + (high - low) / 2n;
    const half = [{ lane, start: low, end: middle }];
    const [left, right] = await Promise.all(
      [a, b].map(async (copy) => (await copy.digests(half, () => {}))[0]),
    );
    if (left === undefined || right === undefined || left instanceof ReadError || right instanceof ReadError)
      break;
    if (hexOf(left.blake3) === hexOf(right.blake3)) low = middle;
    else high = middle;
  }
  return low;
}

/** Maps with limited concurrency, preserving order. */
async function mapConcurrently<T, R>(
  all: readonly T[],
  permits: number,
  run: (entry: T, at: number) => Promise<R>,
): Promise<R[]> {
  const results: R[] = [];
  const rest = all.entries();
  const worker = async () => {
    for (const [at, entry] of rest) results[at] = await run(entry, at);
  };
  await Promise.all(Array.from({ length: permits }, worker));
  return results;
}

function hexOf(digest: Uint8Array): string {
  return Array.from(digest, (byte) => byte.toString(16).padStart(2, '0')).join('');
}
