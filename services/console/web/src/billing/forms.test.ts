import { expect, test } from 'vitest';
import {
  EMPTY_SETTINGS,
  formOf,
  type OrganisationForm,
  type OrganisationSettings,
  organisationArgs,
  parseOrganisationForm,
  parseThresholds,
} from './forms';
import { dimensionsOf, parseBilling } from './search';

const ACME: OrganisationSettings = {
  displayName: 'Acme',
  rateCard: 'list',
  owners: ['user:ada@example.com'],
  labels: { note: ' a=b ' },
  tenants: [
    { name: 'lab', labels: { team: 'data' } },
    { name: 'shop', labels: { team: ' web' } },
  ],
};

const changed = (to: Partial<OrganisationForm>) => parseOrganisationForm({ ...formOf(ACME), ...to }, ACME);
const wordsOf = (to: Partial<OrganisationForm>) =>
  organisationArgs(ACME, changed(to).terms ?? EMPTY_SETTINGS).join(' ');

test('preserves unedited fields exactly', () => {
  expect(changed({}).terms).toEqual(ACME);
  expect(wordsOf({ tenantLabels: 'lab:team=ml\nshop:team= web' })).toBe('--tenant-label lab:team=ml');
});

test('the command includes only the changed fields', () => {
  expect(
    wordsOf({ tenants: 'shop, till', owners: '', rateCard: '', displayName: '-A-', labels: 'a=1' }),
  ).toBe(
    '--display-name=-A- --no-rate-card --tenant till --remove-tenant lab --remove-owner user:ada@example.com --label a=1 --remove-label note',
  );
  expect(wordsOf({ tenantLabels: 'shop:team= web' })).toBe('--remove-tenant-label lab:team');
});

test('reports an error for each field that cannot be parsed', () => {
  const { terms, errors } = changed({ labels: 'x', tenantLabels: 'till:a=b' });
  expect(terms).toBeUndefined();
  expect(Object.keys(errors).sort()).toEqual(['labels', 'tenantLabels']);
  expect(changed({ tenantLabels: 'team=web' }).errors.tenantLabels).toContain('TENANT:KEY=VALUE');
});

test('sorts and deduplicates thresholds', () => {
  expect(parseThresholds('100%, 50 80,80')).toEqual([50, 80, 100]);
  for (const bad of ['', '0', '1.5', 'half']) expect(parseThresholds(bad), bad).toBeTypeOf('string');
});

test('ignores invalid URL parameters', () => {
  expect(
    parseBilling({ month: '2026-13', line: 2 ** 32, version: -1, meter: 'joy', do: 'drop', tenant: 7 }),
  ).toEqual({ tenant: '7' });
  expect([dimensionsOf('region,day,tenant'), dimensionsOf('label:team')]).toEqual([
    ['tenant', 'region'],
    ['tenant'],
  ]);
});
