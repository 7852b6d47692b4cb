import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { type RegionGap, RegionGapSchema } from '../../gen/meridian/v1/cluster_pb';
import { origins } from '../origins';
import { describeOutcome, gapRow, offsetsText } from './gaps';

const WRITERS = origins([{ id: 1, name: 'us', incarnation: 2 }] as never);

type Told = Partial<Pick<RegionGap, 'first' | 'next' | 'sinceMs' | 'heldBy' | 'unasked' | 'isExpired'>>;

function row(gap: Told) {
  const lane = { streamId: 7n, partition: 3, origin: { region: 1, incarnation: 1 } };
  return gapRow(
    'eu',
    create(RegionGapSchema, { lane, originRegion: 'us', stream: 'orders', ...gap }),
    WRITERS,
  );
}

test('a gap row names the origin and the offsets', () => {
  const gap = row({ first: 1000n, next: 23_292n, sinceMs: 5n });
  expect(gap).toMatchObject({ region: 'eu', stream: 'orders', partition: 3, writer: 'us@1', sinceMs: 5n });
  expect(offsetsText(gap)).toBe('1,000 to 23,291');
  expect(offsetsText({ first: 7n, next: 8n })).toBe('7');
});

test('expired events and events served elsewhere are not losses', () => {
  const reported = (gap: Told) => describeOutcome(row(gap));
  expect(reported({})).toEqual({ tone: 'bad', text: 'not delivered' });
  expect(reported({ unasked: ['ap'] })).toEqual({
    tone: 'bad',
    text: 'not delivered; ap may have these events but could not be reached',
  });
  expect(reported({ heldBy: ['ap', 'us'], unasked: ['sa'], isExpired: true })).toEqual({
    tone: 'good',
    text: 'served from ap and us',
  });
  expect(reported({ isExpired: true }).tone).toBe('quiet');
});
