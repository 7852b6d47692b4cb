import { create, type MessageInitShape } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import {
  WorldRegionSchema,
  ZoneSurvival_State,
  type ZoneSurvivalSchema,
} from '../gen/meridian/v1/cluster_pb';
import { describeZoneSurvival } from './zones';

function verdict(zoneSurvival: MessageInitShape<typeof ZoneSurvivalSchema> | undefined, unreachable = '') {
  const region = create(WorldRegionSchema, { ageMs: 1n, unreachable, ...(zoneSurvival && { zoneSurvival }) });
  return describeZoneSurvival(region, (node) => `us-${node}`);
}

test('a region at risk has its reasons and the remedy, with node names', () => {
  const reasons = ['node 4 has no zone', 'zone a holds a majority of 6 shards'];
  expect(verdict({ state: ZoneSurvival_State.AT_RISK, reasons, remedy: 'add a zone' })).toEqual({
    tone: 'bad',
    summary: 'does not survive the loss of a zone',
    details: ['us-4 has no zone.', 'Zone a holds a majority of 6 shards.', 'Add a zone.'],
  });
});

test('only a current report shows that a region survives', () => {
  const survives = { state: ZoneSurvival_State.SURVIVES, zones: ['a', 'b', 'c'] };
  expect(verdict(survives)).toMatchObject({ tone: 'good', details: ['The nodes are in zones a, b and c.'] });
  expect(verdict(survives, 'timed out').summary).toBe('unknown');
  expect(verdict(undefined).summary).toBe('unknown');
  expect(verdict({ state: ZoneSurvival_State.NO_ZONES })).toMatchObject({
    tone: 'quiet',
    summary: 'no zones',
  });
});
