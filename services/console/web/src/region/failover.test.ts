import { expect, test } from 'vitest';
import { LeftBehind_Kind } from '../gen/meridian/v1/topology_pb';
import { describeLeftBehind, describeMoved, describePending, movesAnything } from './failover';

test('mentions groups only if some move', () => {
  expect(describeMoved({ movedCount: 1n, movedGroupCount: 0n })).toBe('1 stream');
  expect(describeMoved({ movedCount: 0n, movedGroupCount: 2n })).toBe('0 streams and 2 groups');
});

test('a pending group is reason enough for a failover', () => {
  expect(movesAnything({ movedCount: 0n, movedGroupCount: 0n, pendingGroupCount: 1n })).toBe(true);
});

test('counts the tenants that move, even without streams', () => {
  const failed = { movedCount: 0n, movedGroupCount: 0n, tenantMoves: [{ error: 'out of sync' }] };
  const moved = { ...failed, tenantMoves: [...failed.tenantMoves, { error: '' }] };
  expect([failed, moved].map(movesAnything)).toEqual([false, true]);
  expect(describeMoved({ ...moved, movedGroupCount: 2n })).toBe('1 tenant, 0 streams and 2 groups');
});

test('names what stays behind', () => {
  const text = (kind: LeftBehind_Kind) =>
    describeLeftBehind({ kind, tenant: 'shop', stream: 'orders', name: 'a' });
  expect(text(LeftBehind_Kind.QUEUE)).toMatch('Regional queue a of shop/orders:');
  expect(text(LeftBehind_Kind.TRANSACTION)).toMatch('Open transaction a of shop:');
});

test('says where pending groups still have members', () => {
  expect(describePending(1n, 'us')).toMatch(/^1 group still has members in us\. /);
  expect(describePending(2n, 'us')).toMatch(/^2 groups still have members in us\. /);
});
