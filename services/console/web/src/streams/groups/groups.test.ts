import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { LaneEndsSchema } from '../../gen/meridian/v1/cluster_pb';
import { GroupSchema } from '../../gen/meridian/v1/groups_pb';
import { QueueSettingsSchema } from '../../gen/meridian/v1/queues_pb';
import { encodeCursor, laneKey } from '../trim/cursor';
import {
  describeReset,
  formatConsumerLag,
  formatLastCommit,
  formatOldestAge,
  kindOf,
  memberRows,
  partitionRows,
  rangesText,
  startOf,
  toAbsolutePosition,
  unassignedPartitions,
  undoArgs,
} from './groups';

const NONE = { events: 0n, bytes: 0n, oldestMs: 0n };
const SOME = { events: 1200n, bytes: 1_572_864n, oldestMs: 150_000n };

test('formats lag as events, bytes and age', () => {
  expect([formatConsumerLag(SOME), formatOldestAge(SOME)]).toEqual(['1,200 events, 1.5 MiB', '2 min 30 s']);
  expect([formatConsumerLag(NONE), formatOldestAge(NONE)]).toEqual(['0 events', '–']);
});

test('formats the last commit, even if the clock of the browser is behind', () => {
  expect([0n, 70_000n, 1000n].map((ms) => formatLastCommit(ms, 61_000))).toEqual([
    'never',
    'just now',
    '1 min ago',
  ]);
});

test('names the origins of offsets only if several regions publish', () => {
  const lane = (originRegion: string, region: number, end: bigint) =>
    create(LaneEndsSchema, { lane: { partition: 0, origin: { region, incarnation: 1 } }, originRegion, end });
  const us = lane('us', 1, 1200n);
  const group = create(GroupSchema, {
    partitions: [{ partition: 0 }, { partition: 1 }],
    cursor: encodeCursor(1n, new Map([[laneKey(us.lane), 1000n]])),
  });
  const offsets = (euEnd: bigint) =>
    partitionRows(group, [us, lane('eu', 2, euEnd)]).map(({ committed, end }) => `${committed} of ${end}`);
  expect(offsets(0n)).toEqual(['1,000 of 1,200', '– of –']);
  expect(offsets(7n)[0]).toBe('us: 1,000 · eu: 0 of us: 1,200 · eu: 7');
});

test('lists members by display name with their partitions', () => {
  const group = create(GroupSchema, {
    members: [
      { member: 'c3', host: '', silentMs: 5n },
      { member: 'b2', host: 'pod-b', silentMs: 7n },
      { member: 'a1', instance: 'billing-0', host: 'pod-x' },
    ],
    partitions: [3, 0, 1, 2, 5].map((partition) => ({ partition, member: partition < 4 ? 'b2' : '' })),
  });
  expect(memberRows(group).map(({ name, partitions }) => [name, partitions])).toEqual([
    ['billing-0', 'none'],
    ['c3', 'none'],
    ['pod-b', '0 to 3'],
  ]);
  expect(unassignedPartitions(group.partitions)).toEqual([5]);
  expect(rangesText([7, 1, 0, 1023, 3, 4, 5])).toBe('0, 1, 3 to 5, 7, 1,023');
});

test('describes the effect of a reset', () => {
  expect(describeReset('billing', { again: 1200n, skipped: 0n })).toEqual([
    'Up to 1,200 events that billing has already processed will be redelivered.',
  ]);
  expect(describeReset('billing', { again: 2n, skipped: 1n })[1]).toBe(
    'Up to 1 event that billing has not processed will be skipped.',
  );
  expect(describeReset('billing', { again: 0n, skipped: 0n })[0]).toMatch(/^No effect/);
});

test('converts relative positions to absolute ones', () => {
  const now = Date.UTC(2026, 0, 2);
  expect(toAbsolutePosition('-1d', now)).toBe('2026-01-01T00:00:00.000Z');
  expect([toAbsolutePosition(' end ', now), toAbsolutePosition('tomorrow', now)]).toEqual(['end', undefined]);
  expect(startOf('2026-01-01T00:00:00.000Z')?.from).toEqual({
    case: 'timeMs',
    value: BigInt(Date.UTC(2026, 0, 1)),
  });
  expect(startOf('start')?.from?.case).toBe('earliest');
  expect(startOf('end')?.from?.case).toBe('latest');
  expect(startOf('nonsense')).toBeUndefined();
});

test('the undo command restores the previous position', () => {
  const before = new Uint8Array(24).fill(7).with(0, 0);
  const group = create(GroupSchema, { group: 'billing' });
  const args = undoArgs('orders', group, before);
  expect(args?.slice(0, 5)).toEqual(['group', 'reset', 'orders', 'billing', '--to']);
  expect(startOf(args?.at(-1) ?? '')?.from).toEqual({ case: 'cursor', value: before });
  expect(undoArgs('orders', group, new Uint8Array())).toBeUndefined();
});

test('uses queue terms for a queue', () => {
  const group = create(GroupSchema, { group: 'mails' });
  const queue = create(GroupSchema, { group: 'mails', queue: create(QueueSettingsSchema) });
  expect([kindOf(group), kindOf(queue)]).toEqual(['group', 'queue']);
  expect(undoArgs('orders', queue, new Uint8Array(24))?.slice(0, 2)).toEqual(['queue', 'reset']);
});
