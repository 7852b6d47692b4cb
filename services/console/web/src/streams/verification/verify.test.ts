// Tests verification on fake mirrors, with the same cases as the Rust client.

import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { LaneSchema } from '../../gen/meridian/v1/common_pb';
import type { Report } from './report';
import { verdict } from './report-text';
import { type Digest, type Mirror, type Progress, ReadError, verify } from './verify';

/** The first offset, the event count and the content. */
type Frame = [first: number, events: number, content: number];

interface Fake {
  region: string;
  /** Each lane has the ID and name of its origin region. */
  lanes: { by: number; origin: string; frames: Frame[] }[];
  /** The offset of the damaged frame. */
  damaged?: number;
  /** The number of frames that arrive after the first request. */
  late?: number;
  /** The number of frames that each lane loses to retention after the first request. */
  trims?: number;
  down?: ReadError;
  /** The error returned when reading, although listing lanes succeeds. */
  unreadable?: ReadError;
}

/** Builds `count` frames of three events each. */
const frames = (count: number): Frame[] => Array.from({ length: count }, (_, frame) => [frame * 3, 3, frame]);

function region(name: string): Fake {
  const lanes = [
    { by: 1, origin: 'us', frames: frames(40) },
    { by: 2, origin: 'eu', frames: frames(20) },
  ];
  return { region: name, lanes };
}

function copy(fake: Fake): Mirror {
  let gone = 0;
  const digest = (by: number, start: bigint, end: bigint): Digest => {
    // A stand-in for a digest: any difference in any frame changes the result.
    let state = 7n;
    let events = 0;
    const held = fake.lanes.find((lane) => lane.by === by)?.frames.slice(gone) ?? [];
    for (const [first, count, content] of held.filter(([at]) => at >= start && at < end)) {
      if (fake.damaged === first) {
        return {
          blake3: new Uint8Array(32),
          events: BigInt(events),
          damaged: { at: BigInt(first), damage: 'crc' },
        };
      }
      for (const part of [first, count, content]) {
        state = BigInt.asUintN(64, (state ^ BigInt(part)) * 0x9e37_79b9_7f4a_7c15n);
        state = BigInt.asUintN(64, (state << 29n) | (state >> 35n));
      }
      events += count;
    }
    const blake3 = new Uint8Array(32);
    new DataView(blake3.buffer).setBigUint64(0, state);
    return { blake3, events: BigInt(events) };
  };
  let lacks = fake.late ?? 0;
  return {
    region: fake.region,
    async lanes() {
      if (fake.down) return fake.down;
      const received = lacks;
      lacks = 0;
      const trimmed = gone;
      gone = fake.trims ?? 0;
      return fake.lanes.map(({ by, origin, frames }) => {
        const [first, last] = [frames[trimmed], frames[frames.length - 1 - received]];
        const lane = create(LaneSchema, {
          streamId: 1n,
          partition: 0,
          origin: { region: by, incarnation: 1 },
        });
        return { lane, origin, start: BigInt(first?.[0] ?? 0), end: BigInt(last ? last[0] + last[1] : 0) };
      });
    },
    async digests(ranges, received) {
      if (fake.unreadable) return ranges.map(() => fake.unreadable as ReadError);
      const digests = ranges.map(({ lane, start, end }) => digest(lane.origin?.region ?? 0, start, end));
      received({ events: digests.reduce((sum, { events }) => sum + events, 0n), bytes: 1n });
      return digests;
    },
  };
}

const check = (...copies: Fake[]) => verify('s', copies.map(copy));

/** Returns each mirror's status for a lane, without its offsets and digest. */
function statuses(report: Report, lane: number) {
  return report.lanes[lane]?.copies.map(
    ({ region: _, start: __, end: ___, digest: ____, ...status }) => status,
  );
}

const OK = { status: 'ok' };

test('identical mirrors agree and progress is reported', async () => {
  const received: Progress[] = [];
  const report = await verify(
    's',
    ['us', 'eu', 'ap'].map((name) => copy(region(name))),
    (progress) => received.push(progress),
  );
  expect([report.agree, report.events, report.lanes.length]).toEqual([true, 180n, 2]);
  const digests = report.lanes[0]?.copies.map(({ digest }) => digest) ?? [];
  expect(digests[0]).toHaveLength(64);
  expect(new Set(digests).size).toBe(1);
  expect(received.at(-1)).toEqual({ events: 540n, bytes: 3n, of: 540n });
  expect(verdict(report)).toBe('180 events in 2 lanes, byte-identical in 3 regions (us, eu, ap)');
});

test('empty mirrors agree', async () => {
  const report = await check({ ...region('us'), lanes: [] }, { ...region('eu'), lanes: [] });
  expect([report.agree, report.events, verdict(report)]).toEqual([
    true,
    0n,
    'no events yet in 2 regions (us, eu)',
  ]);
});

test('a shorter mirror is only behind', async () => {
  const eu = region('eu');
  eu.lanes[0]?.frames.splice(30);
  const report = await check(region('us'), eu, region('ap'));
  expect([report.agree, report.lanes[1]?.agree, report.events]).toEqual([false, true, 150n]);
  expect(statuses(report, 0)).toEqual([OK, { status: 'behind', behindBy: 30n }, OK]);
  expect(verdict(report)).toContain('some mirrors are behind');
});

test('a lane that a region does not list is entirely missing there', async () => {
  const eu = region('eu');
  eu.lanes.shift();
  expect(statuses(await check(region('us'), eu), 0)).toEqual([OK, { status: 'behind', behindBy: 120n }]);
});

test('locates a difference at its frame', async () => {
  for (let frame = 0; frame < 40; frame += 1) {
    const eu = region('eu');
    const changed = eu.lanes[0]?.frames[frame];
    if (changed) changed[2] ^= 1;
    const report = await check(eu, region('us'), region('ap'));
    expect(statuses(report, 0)).toEqual([
      { status: 'differs', differsAt: BigInt(frame * 3), from: 'us' },
      OK,
      OK,
    ]);
    expect([report.agree, verdict(report)]).toEqual([false, 'the data DIFFERS between regions']);
  }
});

test('uses the majority as the reference without the origin', async () => {
  const eu = region('eu');
  const changed = eu.lanes[0]?.frames[5];
  if (changed) changed[2] ^= 1;
  const us = { ...region('us'), down: new ReadError('unreachable', 'refused') };
  const report = await check(us, eu, region('ap'), region('sa'));
  expect(statuses(report, 0)).toEqual([
    { status: 'unreachable' },
    { status: 'differs', differsAt: 15n, from: 'ap' },
    OK,
    OK,
  ]);
});

test('distinguishes unreachable regions from rejections', async () => {
  const ap = { ...region('ap'), down: new ReadError('unreachable', 'timeout') };
  const eu = { ...region('eu'), down: new ReadError('refused', 'no such stream') };
  const report = await check(region('us'), eu, ap);
  expect(report.regions.slice(1)).toEqual([
    { region: 'eu', status: 'refused', error: 'no such stream' },
    { region: 'ap', status: 'unreachable', error: 'timeout' },
  ]);
  expect(statuses(report, 0)).toEqual([
    OK,
    { status: 'refused', error: 'no such stream' },
    { status: 'unreachable' },
  ]);
  expect(verdict(report)).toContain('some regions are unavailable');
});

test('reports why a region cannot read its data', async () => {
  const eu = { ...region('eu'), unreadable: new ReadError('unreachable', 'its folder was moved') };
  const report = await check(region('us'), eu);
  expect(report.regions).toEqual([
    { region: 'us', status: 'answered' },
    { region: 'eu', status: 'unreachable', error: 'its folder was moved' },
  ]);
  expect(statuses(report, 0)).toEqual([OK, { status: 'unreachable' }]);
});

test('distinguishes damage from differences', async () => {
  const report = await check(region('us'), region('eu'), { ...region('ap'), damaged: 33 });
  expect(statuses(report, 0)).toEqual([OK, OK, { status: 'damaged', damagedAt: 33n, damage: 'crc' }]);
});

test('a mirror that reads fewer events than it claims is damaged', async () => {
  // The same frame is missing everywhere: the digests match, but verification must fail.
  const copies = ['us', 'eu'].map((name) => {
    const fake = region(name);
    fake.lanes[0]?.frames.splice(10, 1);
    return fake;
  });
  const report = await check(...copies);
  expect(report.agree).toBe(false);
  expect(statuses(report, 0)?.[0]).toMatchObject({ status: 'damaged', damagedAt: undefined });
});

test('a longer history with other frame boundaries differs and is not damaged', async () => {
  // Identical up to 60, then frames of seven, one of which spans the end of the other mirrors.
  const us = region('us');
  const other = Array.from({ length: 20 }, (_, frame): Frame => [60 + frame * 7, 7, 99]);
  us.lanes[0]?.frames.splice(20, 20, ...other);
  const differs = { status: 'differs', differsAt: 60n, from: 'us' };
  expect(statuses(await check(us, region('eu'), region('ap')), 0)).toEqual([OK, differs, differs]);
});

test('compares only the common range', async () => {
  const us = region('us');
  us.lanes[0]?.frames.splice(0, 4);
  const report = await check(us, region('eu'));
  expect([report.agree, report.events]).toEqual([true, 168n]);
});

test('compares events that one region deleted among the others', async () => {
  const eu = region('eu');
  eu.lanes[0]?.frames.splice(0, 30);
  expect(verdict(await check(region('us'), eu, region('ap')))).toBe(
    '180 events in 2 lanes, byte-identical in the regions that retain them; region eu no longer stores 90 events (deleted by retention)',
  );
  const report = await check(region('us'), eu, { ...region('ap'), damaged: 75 });
  expect(statuses(report, 0)).toEqual([OK, OK, { status: 'damaged', damagedAt: 75n, damage: 'crc' }]);
});

test('deletion by retention during a read is not damage', async () => {
  const report = await check({ ...region('us'), trims: 4 }, region('eu'));
  expect([report.agree, report.events]).toEqual([true, 168n - 12n]);
  expect(statuses(report, 0)).toEqual([OK, OK]);
});

test('concurrent publishing does not make any region appear behind', async () => {
  const report = await check({ ...region('us'), late: 3 }, region('eu'));
  expect([report.agree, statuses(report, 0)]).toEqual([true, [OK, OK]]);
  expect(report.events, 'all is compared').toBe(60n * 3n);
});

test('a difference that log compaction removes is not reported', async () => {
  const uncompacted = region('eu');
  uncompacted.lanes[0]?.frames.splice(0, 1, [0, 3, 99]);
  const states = [copy(uncompacted)];
  const compacted = copy(region('eu'));
  const eu: Mirror = { ...compacted, digests: (...call) => (states.pop() ?? compacted).digests(...call) };
  expect((await verify('orders', [copy(region('us')), eu])).agree).toBe(true);
});
