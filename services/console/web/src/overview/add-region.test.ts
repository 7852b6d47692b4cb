import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { RegionState } from '../gen/meridian/v1/cluster_pb';
import { RegionStatusSchema } from '../gen/meridian/v1/topology_pb';
import { planRegion, type RegionForm } from './add-region';
import { joinProgress } from './join-progress';

const FORM: RegionForm = { name: 'eu', founders: '4, 5 6', isWitness: false, from: undefined };

test('builds the request and the command', () => {
  const plan = planRegion({ ...FORM, from: '1970-01-01T00:00:05Z' });
  expect(plan?.request).toEqual({ name: 'eu', founders: [4, 5, 6], witness: false, historyFromMs: 5000n });
  expect(plan?.command.join(' ')).toBe('region add eu --founders 4,5,6 --from 1970-01-01T00:00:05Z');
});

test('builds no request from an incomplete or unparsable form', () => {
  for (const change of [{ name: '' }, { founders: '' }, { founders: '4,x' }]) {
    expect(planRegion({ ...FORM, ...change })).toBeUndefined();
  }
});

test('describes only joining regions', () => {
  const progress = joinProgress([
    create(RegionStatusSchema, { region: { name: 'us', state: RegionState.ACTIVE } }),
    create(RegionStatusSchema, {
      region: { name: 'eu', state: RegionState.JOINING },
      waitingFor: 'the events of region us',
      backlog: { bytes: 1536n },
      caughtUpInMs: 120_000n,
    }),
  ]);
  expect([...progress.values()]).toEqual([
    'Region eu is joining. Waiting for the events of region us. 1.5 KiB left to copy. Estimated time left: 2 min.',
  ]);
});
