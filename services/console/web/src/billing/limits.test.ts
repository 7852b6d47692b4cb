import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { QuotaStandingSchema } from '../gen/meridian/v1/billing_pb';
import { LIMITS, limitArgs, limitRows, limitsFor, limitText, parseLimit } from './limits';

const [INGRESS, , REQUESTS] = LIMITS;

test('round-trips limits and distinguishes 0 from no limit', () => {
  for (const limit of LIMITS) {
    for (const value of [undefined, 0n, 1n, 1025n, 10n << 20n, 2n ** 63n + 1n]) {
      expect(parseLimit(limit, limitText(limit, value))).toBe(value);
    }
  }
  for (const bad of ['-1', '1.5', 'many', String(2n ** 64n)])
    expect(parseLimit(INGRESS, bad), bad).toBeTypeOf('string');
  expect(parseLimit(REQUESTS, '1KiB')).toBeTypeOf('string');
});

test('the command includes only the changed limits', () => {
  const before = { ingressBytesPerSecond: 1024n, streams: 5n, connections: 9n };
  expect(limitArgs(before, { streams: 0n, connections: 9n, storedBytes: 1n << 30n }).join(' ')).toBe(
    '--ingress none --streams 0 --stored 1GiB',
  );
});

test('a quota has one row per limit', () => {
  const standing = create(QuotaStandingSchema, {
    quota: { principal: 'service:etl', requestsPerSecond: 0n, connections: 5n },
    used: { connections: 2n },
    reached: ['requests_per_second'],
  });
  expect(
    limitRows(standing).map(({ holder, limit, max, used, isReached }) => [
      holder,
      limit.flag,
      max,
      used,
      isReached,
    ]),
  ).toEqual([
    ['service:etl', 'requests', 0n, undefined, true],
    ['service:etl', 'connections', 5n, 2n, false],
  ]);
  expect([limitsFor('service:etl').length, limitsFor('shop').length]).toEqual([4, 8]);
});
