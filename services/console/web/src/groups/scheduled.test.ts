import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { ScheduledEventSchema } from '../gen/meridian/v1/queues_pb';
import { scheduledRows } from './scheduled';

test('shows the position of each scheduled event, and the time until it is due', () => {
  const event = (incarnation: number, deliverAtMs: bigint) =>
    create(ScheduledEventSchema, {
      lane: { partition: 3, origin: { region: 1, incarnation } },
      offset: 17n,
      deliverAtMs,
    });
  expect(scheduledRows([event(1, 900n), event(2, 5_401_000n)], () => 'us', 1000)).toEqual([
    { position: '3/us/17', deliverAtMs: 900n, dueIn: 'due now' },
    { position: '3/us@2/17', deliverAtMs: 5_401_000n, dueIn: '1 h 30 min' },
  ]);
});
