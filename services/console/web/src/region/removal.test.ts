import { expect, test } from 'vitest';
import { describeLosses } from './removal';

const nameOf = (id: number) => `node-${id}`;
const none = { events: 0n, unreachableNodes: [], unreachableOtherNodes: [] };

test('counts the lost events only if every node of the region responded', () => {
  expect(describeLosses(none, nameOf)).toMatch(/^No events would be lost now/);
  expect(describeLosses({ ...none, events: 30n }, nameOf)).toMatch(/^30 events would be lost now/);
  expect(describeLosses({ ...none, unreachableNodes: [3] }, nameOf)).toMatch(/cannot be counted.*node-3/);
  expect(describeLosses({ ...none, unreachableOtherNodes: [1] }, nameOf)).toMatch(/may survive on node-1/);
});
