import { expect, test } from 'vitest';
import { formatGrant, isRole, parseGrant } from './roles';

test('recognises roles', () => {
  expect([isRole('owner'), isRole('toString')]).toEqual([true, false]);
});

test('parses a grant whose principal contains spaces', () => {
  const grant = { principal: 'group:EU  owner team', role: 'viewer', resource: 'default/*' };
  expect(parseGrant(formatGrant(grant))).toEqual(grant);
  for (const principal of ['', 'service:billing', 'group:All EU staff']) {
    expect(parseGrant(principal)).toEqual({ principal, role: '', resource: '' });
  }
});
