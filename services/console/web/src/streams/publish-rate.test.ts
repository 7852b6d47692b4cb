import { expect, test } from 'vitest';
import { rate, rates, sampleSizes } from './publish-rate';

const lane = (originRegion: string, end: number, start = 0) =>
  ({ originRegion, start: BigInt(start), end: BigInt(end), bytes: BigInt(end * 10) }) as never;

test("computes a region's rate from its lanes", () => {
  const looks = [
    sampleSizes([lane('us', 5), lane('us', 5)], 1000),
    sampleSizes([lane('us', 5), lane('us', 15), lane('eu', 4)], 3000),
    sampleSizes([lane('us', 5), lane('us', 15), lane('eu', 4)], 5000),
  ];
  expect(looks[1]?.sizes.get('us')).toEqual({ events: 20n, bytes: 200n });
  expect(rate(looks[0], looks[1], 'us')).toEqual({ events: 5, bytes: 50 });
  expect(rates(looks, 'eu')).toEqual([2, 0]);
  expect([
    rate(undefined, looks[0], 'us'),
    rate(looks[0], looks[0], 'us'),
    rate(looks[0], looks[1], 'ap'),
  ]).toEqual(Array(3).fill(undefined));
});
