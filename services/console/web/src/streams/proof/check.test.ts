// The comparison on copies made up of frames: the same cases as those of the Rust client.

import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { LaneSchema } from '../../gen/meridian/v1/common_pb';
import { type Copy, type Digest, type Progress, ReadError, verify } from './check';
import type { Report } from './report';
import { verdict } from './words';

/** First offset, events, content. */
type Frame = [first: number, events: number, content: number];

interface Fake {
  region: string;
  /** With the number of the region that writes it, and its name. */
  lanes: { by: number; origin: string; frames: Frame[] }[];
  /** The offset of the frame that does not read back. */
  damaged?: number;
  /** So many frames came after it was asked first. */
  late?: number;
  /** So many frames of each lane it drops once it was asked. */
  trims?: number;
  down?: ReadError;
  /** Why it says what it holds and cannot read it. */
  unreadable?: ReadError;
}

/** So many frames of three events each. */
const frames = (count: number): Frame[] => Array.from({ length: count }, (_, frame) => [frame * 3, 3, frame]);

function region(name: string): Fake {
  const lanes = [
    { by: 1, origin: 'us', frames: frames(40) },
    { by: 2, origin: 'eu', frames: frames(20) },
  ];
  return { region: name, lanes };
}

function copy(fake: Fake): Copy {
  let gone = 0;
  const digest = (by: number, start: bigint, end: bigint): Digest => {
    // As a digest does: a fold that any difference in any frame changes.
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
      const told = lacks;
      lacks = 0;
      const trimmed = gone;
      gone = fake.trims ?? 0;
      return fake.lanes.map(({ by, origin, frames }) => {
        const [first, last] = [frames[trimmed], frames[frames.length - 1 - told]];
        const lane = create(LaneSchema, {
          streamId: 1n,
          partition: 0,
          origin: { region: by, incarnation: 1 },
        });
        return { lane, origin, start: BigInt(first?.[0] ?? 0), end: BigInt(last ? last[0] + last[1] : 0) };
      });
    },
    async digests(ranges, told) {
      if (fake.unreadable) return ranges.map(() => fake.unreadable as ReadError);
      const digests = ranges.map(({ lane, start, end }) => digest(lane.origin?.region ?? 0, start, end));
      told({ events: digests.reduce((sum, { events }) => sum + events, 0n), bytes: 1n });
      return digests;
    },
  };
}

const check = (...copies: Fake[]) => verify('s', copies.map(copy));

/** What is said of each copy of a lane, without its ends and digest. */
function statuses(report: Report, lane: number) {
  return report.lanes[lane]?.copies.map(
    ({ region: _, start: __, end: ___, digest: ____, ...status }) => status,
  );
}

const OK = { status: 'ok' };

test('equal copies agree, and how far the reading is is told', async () => {
  const told: Progress[] = [];
  const report = await verify(
    's',
    ['us', 'eu', 'ap'].map((name) => copy(region(name))),
    (progress) => told.push(progress),
  );
  expect([report.agree, report.events, report.lanes.length]).toEqual([true, 180n, 2]);
  const digests = report.lanes[0]?.copies.map(({ digest }) => digest) ?? [];
  expect(digests[0]).toHaveLength(64);
  expect(new Set(digests).size).toBe(1);
  expect(told.at(-1)).toEqual({ events: 540n, bytes: 3n, of: 540n });
  expect(verdict(report)).toBe('180 events in 2 lanes, byte-identical in 3 regions (us, eu, ap)');
});

test('nothing anywhere agrees', async () => {
  const report = await check({ ...region('us'), lanes: [] }, { ...region('eu'), lanes: [] });
  expect([report.agree, report.events, verdict(report)]).toEqual([
    true,
    0n,
    'no events yet in 2 regions (us, eu)',
  ]);
});

test('a shorter copy is behind and no more than that', async () => {
  const eu = region('eu');
  eu.lanes[0]?.frames.splice(30);
  const report = await check(region('us'), eu, region('ap'));
  expect([report.agree, report.lanes[1]?.agree, report.events]).toEqual([false, true, 150n]);
  expect(statuses(report, 0)).toEqual([OK, { status: 'behind', behindBy: 30n }, OK]);
  expect(verdict(report)).toContain('some mirrors are behind');
});

test('a lane that a region does not name is wholly missing there', async () => {
  const eu = region('eu');
  eu.lanes.shift();
  expect(statuses(await check(region('us'), eu), 0)).toEqual([OK, { status: 'behind', behindBy: 120n }]);
});

test('any difference is found at its frame', async () => {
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

test('without the origin the larger group is the measure', async () => {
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

test('a region that does not answer is told from one that refuses', async () => {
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

test('a region that cannot read what it holds says why', async () => {
  const eu = { ...region('eu'), unreadable: new ReadError('unreachable', 'its folder was moved') };
  const report = await check(region('us'), eu);
  expect(report.regions).toEqual([
    { region: 'us', status: 'answered' },
    { region: 'eu', status: 'unreachable', error: 'its folder was moved' },
  ]);
  expect(statuses(report, 0)).toEqual([OK, { status: 'unreachable' }]);
});

test('damage is told from difference', async () => {
  const report = await check(region('us'), region('eu'), { ...region('ap'), damaged: 33 });
  expect(statuses(report, 0)).toEqual([OK, OK, { status: 'damaged', damagedAt: 33n, damage: 'crc' }]);
});

test('a copy that reads back fewer events than it claims is damaged', async () => {
  // The same frame is missing everywhere: digests agree, the proof must not.
  const copies = ['us', 'eu'].map((name) => {
    const fake = region(name);
    fake.lanes[0]?.frames.splice(10, 1);
    return fake;
  });
  const report = await check(...copies);
  expect(report.agree).toBe(false);
  expect(statuses(report, 0)?.[0]).toMatchObject({ status: 'damaged', damagedAt: undefined });
});

test('another history that is longer and framed otherwise differs and is not damaged', async () => {
  // Alike up to 60, then frames of seven: one of them lies across the end of what the others hold.
  const us = region('us');
  const other = Array.from({ length: 20 }, (_, frame): Frame => [60 + frame * 7, 7, 99]);
  us.lanes[0]?.frames.splice(20, 20, ...other);
  const differs = { status: 'differs', differsAt: 60n, from: 'us' };
  expect(statuses(await check(us, region('eu'), region('ap')), 0)).toEqual([OK, differs, differs]);
});

test('only what all hold is compared', async () => {
  const us = region('us');
  us.lanes[0]?.frames.splice(0, 4);
  const report = await check(us, region('eu'));
  expect([report.agree, report.events]).toEqual([true, 168n]);
});

test('what one region has dropped is compared among the others', async () => {
  const eu = region('eu');
  eu.lanes[0]?.frames.splice(0, 30);
  expect(verdict(await check(region('us'), eu, region('ap')))).toBe(
    '180 events in 2 lanes, byte-identical in the regions that retain them; region eu no longer stores 90 events (deleted by retention)',
  );
  const report = await check(region('us'), eu, { ...region('ap'), damaged: 75 });
  expect(statuses(report, 0)).toEqual([OK, OK, { status: 'damaged', damagedAt: 75n, damage: 'crc' }]);
});

test('what goes while it is read is no damage', async () => {
  const report = await check({ ...region('us'), trims: 4 }, region('eu'));
  expect([report.agree, report.events]).toEqual([true, 168n - 12n]);
  expect(statuses(report, 0)).toEqual([OK, OK]);
});

test('while events go on coming nobody is behind for having been asked first, not even who writes them', async () => {
  const report = await check({ ...region('us'), late: 3 }, region('eu'));
  expect([report.agree, statuses(report, 0)]).toEqual([true, [OK, OK]]);
  expect(report.events, 'all is compared').toBe(60n * 3n);
});
