import { expect, test } from 'vitest';
import { homeArgs, moveArgs } from './home';

test('the CLI arguments match the forms', () => {
  expect(homeArgs({ region: '', automaticFailover: true })).toEqual([]);
  expect(homeArgs({ region: 'us', automaticFailover: true }).join(' ')).toBe(
    '--home us --automatic-failover',
  );
  expect(moveArgs('orders', 'eu', true).join(' ')).toBe('stream move orders --to eu --force');
});
