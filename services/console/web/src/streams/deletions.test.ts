import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { DeletionSchema } from '../gen/meridian/v1/streams_pb';
import { deletionRow } from './deletions';

test('counts events after a deletion by region', () => {
  const stray = (originRegion: string, first: bigint, next: bigint) => ({ originRegion, first, next });
  const row = deletionRow(
    create(DeletionSchema, {
      stream: { id: 9n, name: { tenant: 'default', stream: 'orders' } },
      unheard: [
        { id: 2, region: 'eu' },
        { id: 3, region: 'ap' },
      ],
      strays: [stray('ap', 5n, 7n), stray('ap', 0n, 9n), stray('us', 4n, 4n)],
    }),
  );
  expect(row).toMatchObject({ id: 9n, name: 'orders', events: 11n });
  expect(row.regions).toEqual([
    ['ap', 11n],
    ['eu', 0n],
    ['us', 0n],
  ]);
});
