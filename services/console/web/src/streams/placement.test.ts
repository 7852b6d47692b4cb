import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  StreamMove_State,
  StreamMoveSchema,
  StreamPriority,
  StreamRegion_State,
} from '../gen/meridian/v1/streams_pb';
import {
  DEFAULT_PLACEMENT,
  describeMove,
  describeRegions,
  isStoredIn,
  placementArgs,
  placementOf,
} from './placement';

const REGIONS = [
  { name: 'eu', state: StreamRegion_State.ACTIVE },
  { name: 'uk', state: StreamRegion_State.DRAINING },
  { name: 'ch', state: StreamRegion_State.ERASED },
];

test('a region serves a stream until it starts to erase it', () => {
  expect(['eu', 'uk', 'ch', 'us'].map((name) => isStoredIn(REGIONS, name))).toEqual([
    true,
    true,
    false,
    false,
  ]);
  expect([isStoredIn([], 'us'), describeRegions([])]).toEqual([true, 'all regions']);
  expect(describeRegions(REGIONS)).toMatch(/^eu, uk \(leaving.*, ch \(removed: copy erased\)$/);
});

test('a move names what it waits for', () => {
  const move = { state: StreamMove_State.COPYING, joiningRegions: ['ap'], waitingFor: 'a disk is full' };
  expect(describeMove(create(StreamMoveSchema, move))).toBe('copying; not yet served in ap; a disk is full');
});

test('the CLI options name only changed settings', () => {
  const restricted = { regions: ['uk', 'eu'], priority: StreamPriority.HIGH };
  expect(placementArgs(DEFAULT_PLACEMENT, restricted)).toEqual(['--regions', 'eu,uk', '--priority', 'high']);
  expect(placementArgs(restricted, { ...restricted, regions: ['eu', 'uk'] })).toEqual([]);
  expect(placementArgs(restricted, DEFAULT_PLACEMENT)).toEqual(['--all-regions', '--priority', 'normal']);
  expect(placementOf({ priority: StreamPriority.UNSPECIFIED })).toEqual(DEFAULT_PLACEMENT);
});
