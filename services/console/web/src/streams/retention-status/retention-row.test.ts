import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  type GetRetentionResponse,
  GetRetentionResponseSchema,
  type KeptLane,
} from '../../gen/meridian/v1/cluster_pb';
import { isNoteworthy, retentionRow } from './retention-row';

const DAY = 86_400_000n;

type Bounds = Partial<Pick<GetRetentionResponse, 'retentionMs' | 'retentionBytes' | 'diskFullAtMs'>>;

function kept(bounds: Bounds, ...lanes: Partial<Omit<KeptLane, '$typeName' | '$unknown' | 'lane'>>[]) {
  return retentionRow(
    create(GetRetentionResponseSchema, { region: 'us', nowMs: 10n * DAY, ...bounds, lanes }),
  );
}

const searchTexts = (row: ReturnType<typeof kept>) => row.deletions.map(({ text }) => text);

test("sums a region's lanes into one row", () => {
  const row = kept(
    { retentionMs: 7n * DAY, retentionBytes: 1n << 30n },
    { first: 5n, next: 10n, keptFrom: 5n, bytes: 50n, oldestMs: 9n * DAY },
    { first: 0n, next: 3n, keptFrom: 0n, bytes: 30n, oldestMs: 8n * DAY },
    { first: 4n, next: 4n, keptFrom: 4n },
  );
  expect(row).toMatchObject({ events: 8n, bytes: 80n, oldestMs: 8n * DAY, hasLimit: true });
  expect(row.retention).toBe('7 d, up to 1.0 GiB per lane');
  expect(searchTexts(row)).toEqual(['in 5 d, or when a lane exceeds 1.0 GiB']);
});

test('explains due deletions, unmirrored events first', () => {
  const lane = { next: 100n, oldestMs: 1n };
  const row = kept(
    { retentionMs: DAY },
    { ...lane, keptFrom: 1n },
    { ...lane, keptFrom: 20n, unreadBy: ['eu'], isHeld: true },
    { ...lane, keptFrom: 10n, unreadBy: ['ap', 'eu'], isHeld: true },
    { ...lane, keptFrom: 1234n, unreadBy: ['ap'] },
  );
  expect(searchTexts(row)).toEqual([
    'now: 1,234 events, not yet mirrored to ap',
    'postponed until mirrored to eu and ap: 30 events',
    'now: 1 event',
  ]);
  expect(row.deletions[0]?.tone).toBe('bad');
});

test('without retention limits, only a full disk is noteworthy', () => {
  const lane = { next: 9n, oldestMs: 1n };
  expect(searchTexts(kept({}, lane))).toEqual([]);
  expect(isNoteworthy(kept({}, lane))).toBe(false);
  expect(isNoteworthy(kept({ diskFullAtMs: 11n * DAY }, lane))).toBe(true);
  expect(isNoteworthy(kept({ retentionMs: DAY }))).toBe(true);
});
