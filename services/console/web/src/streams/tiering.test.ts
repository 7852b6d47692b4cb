import { create, type MessageInitShape } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { GetRetentionResponseSchema } from '../gen/meridian/v1/cluster_pb';
import { RegionTierSchema } from '../gen/meridian/v1/streams_pb';
import { retentionRow } from './retention-status/retention-row';
import type { Labels } from './settings';
import {
  describeLocalRetention,
  describeTier,
  isLocalRetentionValid,
  LOCAL_LIMITS,
  limitLabel,
  limitText,
} from './tiering';

const [AGE, SIZE] = LOCAL_LIMITS;
const UNLIMITED = '9223372036854775807';

test.each([
  [AGE, '', ''],
  [AGE, '90m', '5400000'],
  [AGE, 'unlimited', UNLIMITED],
  [SIZE, '2KiB', '2048'],
])('converts between a field and its label: %#', (limit, text, label) => {
  expect([limitLabel(limit, text), limitText(limit, label)]).toEqual([label, text]);
  expect(isLocalRetentionValid({ [limit.key]: label })).toBe(true);
});

test.each(['7', '-1d', '1GiB', '9223372036854775808ms'])('rejects the local retention time %s', (text) => {
  expect(isLocalRetentionValid({ [AGE.key]: limitLabel(AGE, text) })).toBe(false);
});

test('describes the local retention', () => {
  const labels: Labels[] = [{}, { [AGE.key]: UNLIMITED }, { [AGE.key]: UNLIMITED, [SIZE.key]: '2048' }];
  expect(labels.map(describeLocalRetention)).toEqual([
    'none: new events are not uploaded',
    'same as the total retention',
    'up to 2.0 KiB per lane',
  ]);
});

test('reports a missing bucket and an incomplete fill', () => {
  const state = (tier: MessageInitShape<typeof RegionTierSchema>) =>
    describeTier(create(RegionTierSchema, tier), true);
  expect(state({})).toMatch(/^No bucket/);
  expect(state({ hasBucket: true, fill: { error: 'eu is unreachable' } })).toContain('eu is unreachable');
  expect(state({ hasBucket: true, fill: { finishedAtMs: 1n, missingOffsets: 2n } })).toContain('2 offsets');
  expect(state({ hasBucket: true, fill: { finishedAtMs: 1n } })).toBe('On');
});

test('the local size includes lanes without uploads, and excludes evicted events', () => {
  const lanes = [
    { bytes: 5n },
    { bytes: 70n, tiered: { bytes: 70n } },
    { bytes: 900n, tiered: { localBytes: 100n } },
  ];
  expect(retentionRow(create(GetRetentionResponseSchema, { lanes }))).toMatchObject({
    bytes: 975n,
    localBytes: 105n,
  });
});
