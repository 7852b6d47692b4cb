import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { QuotaStandingSchema } from '../gen/meridian/v1/billing_pb';
import { LIMITS, limitRows, limitsFor, limitText, limitWords, readLimit } from './limits';

const [INGRESS, , REQUESTS] = LIMITS;

test('a limit is read as it is written, and 0 is not the same as none', () => {
  for (const limit of LIMITS) {
    for (const value of [undefined, 0n, 1n, 1025n, 10n << 20n, 2n ** 63n + 1n]) {
      expect(readLimit(limit, limitText(limit, value))).toBe(value);
    }
  }
  for (const bad of ['-1', '1.5', 'many', String(2n ** 64n)])
    expect(readLimit(INGRESS, bad), bad).toBeTypeOf('string');
  expect(readLimit(REQUESTS, '1KiB')).toBeTypeOf('string');
});

test('a command names what changes', () => {
  const before = { ingressBytesPerSecond: 1024n, streams: 5n, connections: 9n };
  expect(limitWords(before, { streams: 0n, connections: 9n, storedBytes: 1n << 30n }).join(' ')).toBe(
    '--ingress none --streams 0 --stored 1GiB',
  );
});

test('a quota is a row for each limit that it has', () => {
  const standing = create(QuotaStandingSchema, {
    quota: { principal: 'service:etl', requestsPerSecond: 0n, connections: 5n },
    used: { connections: 2n },
    reached: ['requests_per_second'],
  });
  expect(
    limitRows(standing).map(({ holder, limit, most, used, isReached }) => [
      holder,
      limit.word,
      most,
      used,
      isReached,
    ]),
  ).toEqual([
    ['service:etl', 'requests', 0n, undefined, true],
    ['service:etl', 'connections', 5n, 2n, false],
  ]);
  expect([limitsFor('service:etl').length, limitsFor('shop').length]).toEqual([4, 8]);
});
