import { expect, test } from 'vitest';
import {
  describeSurvivalStatus,
  type SurvivalForm,
  survivalArgs,
  survivalRequest,
  toSurvivalForm,
} from './survival';

const off = toSurvivalForm({});
const on: SurvivalForm = { ...off, survive: 'region', preferredRegions: 'us, eu', excludedStreams: 'logs' };

test('the CLI arguments name only the changed values', () => {
  expect(survivalArgs(on, { ...on, preferredRegions: 'us,eu,' })).toEqual([]);
  expect(survivalArgs(off, on).join(' ')).toBe(
    '--survive region --prefer-regions us,eu --exclude-streams logs',
  );
  expect(survivalArgs(on, { ...on, home: 'eu' }).join(' ')).toBe('--home eu');
  expect(survivalArgs(on, { ...off, home: 'eu' }).join(' ')).toBe('--survive none');
});

test('a move keeps the other settings, and switching off sends none', () => {
  expect(survivalRequest({ ...on, home: 'eu' })).toMatchObject({
    home: 'eu',
    survival: { preferredRegions: ['us', 'eu'], excludedStreams: ['logs'] },
  });
  expect(survivalRequest({ ...on, survive: 'none', home: 'eu' })).toEqual({ survival: {} });
});

test('a tenant that is out of sync is shown as a fault, unless it is starting', () => {
  const tone = (movingTo: string) => describeSurvivalStatus({ home: 'us', movingTo, inSync: false })[0];
  expect([tone(''), tone('us')]).toEqual(['bad', 'busy']);
});
