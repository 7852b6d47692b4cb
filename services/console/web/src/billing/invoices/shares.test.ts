import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { InvoiceSchema } from '../../gen/meridian/v1/invoice_pb';
import { sum } from '../decimal';
import { labelKeys, sharesBy } from './shares';

const INVOICE = create(InvoiceSchema, {
  total: '50.00',
  tenants: [
    { name: 'lab', amount: '0.10', labels: { project: 'lab', team: 'web' } },
    { name: 'shop', amount: '0.20', labels: { project: 'shop', team: 'web' } },
    { name: 'till', amount: '9.00', labels: { project: 'shop' } },
  ],
});

test('shares sum to the total, including costs of no tenant', () => {
  expect(labelKeys(INVOICE)).toEqual(['project', 'team']);
  expect(sharesBy(INVOICE, 'team')).toEqual([
    { value: '', tenants: ['till'], amount: '49.70' },
    { value: 'web', tenants: ['lab', 'shop'], amount: '0.30' },
  ]);
  for (const key of ['project', 'constructor']) {
    expect(sum(sharesBy(INVOICE, key).map(({ amount }) => amount))).toBe('50.00');
  }
  expect(sharesBy(INVOICE, 'constructor').map(({ value }) => value)).toEqual(['']);
});
