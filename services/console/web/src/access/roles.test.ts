import { expect, test } from 'vitest';
import { isRole, principalError, resourceError } from './roles';

test('validates principals and resources', () => {
  for (const good of ['user:ada@example.com', 'service:billing', ''])
    expect(principalError(good), good).toBeUndefined();
  for (const bad of ['ada', 'node:3', 'user:', 'user:a b', 'service:a/b'])
    expect(principalError(bad), bad).toBeDefined();
  for (const good of [
    '',
    'cluster',
    'default/*',
    'default/orders',
    'default/orders.*',
    'a.b/cluster',
    'a/b@c',
  ]) {
    expect(resourceError(good), good).toBeUndefined();
  }
  for (const bad of [
    'orders',
    '*',
    '/orders',
    'default/',
    'default/a*b',
    'default/a/b',
    '*/orders',
    'a/b@',
    'a/b@c*',
    'b@c',
  ]) {
    expect(resourceError(bad), bad).toBeDefined();
  }
  expect(resourceError('a/b@c', 'consumer')).toBeUndefined();
  expect(resourceError('a/b@c', 'publisher')).toContain('viewer or consumer');
  expect(resourceError('cluster', 'billing')).toBeUndefined();
  expect(resourceError('shop/*', 'billing')).toContain('only on the whole cluster');
  expect([isRole('owner'), isRole('toString')]).toEqual([true, false]);
});
