import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { NodeUsageSchema } from '../gen/meridian/v1/cluster_pb';
import { formatLocalDate } from '../text/timestamps';
import { firstToFill, formatDiskFull } from './disk';

const HOUR = 3_600_000;
const NOW = Date.UTC(2026, 11, 24, 12);

const usage = (hours?: number) =>
  create(NodeUsageSchema, hours === undefined ? {} : { fullInMs: BigInt(hours * HOUR) });

test('formats when a disk will be full', () => {
  expect(formatDiskFull(usage(5), NOW)).toBe('in 5 h');
  expect(formatDiskFull(usage(240), NOW)).toBe(`on ${formatLocalDate(NOW + 240 * HOUR)}`);
  for (const none of [undefined, usage(), usage(24 * 400)]) expect(formatDiskFull(none, NOW)).toBeUndefined();
});

test('finds the disk that fills first', () => {
  const rows = [{ usage: usage(900) }, { usage: usage() }, { usage: usage(30) }, {}];
  expect(firstToFill(rows)).toBe(rows[2]);
  expect(firstToFill([{ usage: usage(24 * 400) }, {}])).toBeUndefined();
});
