// An invoice, split by a label of its tenants. Pure.

import type { Invoice } from '../../gen/meridian/v1/invoice_pb';
import { exact, placesOf, written } from '../decimal';

export interface LabelShare {
  /** Empty: of tenants without the label, or of no tenant. */
  value: string;
  tenants: string[];
  amount: string;
}

export function labelKeys({ tenants }: Invoice): string[] {
  return [...new Set(['project', ...tenants.flatMap(({ labels }) => Object.keys(labels)).sort()])];
}

/** The dearest first. They sum to the total. */
export function sharesBy({ tenants, total }: Invoice, key: string): LabelShare[] {
  const shares = new Map<string, { tenants: string[]; size: bigint }>();
  const add = (value: string, size: bigint, ...names: string[]) => {
    const share = shares.get(value) ?? { tenants: [], size: 0n };
    share.tenants.push(...names);
    share.size += size;
    shares.set(value, share);
  };
  for (const { name, labels, amount } of tenants)
    add((Object.hasOwn(labels, key) && labels[key]) || '', exact(amount), name);
  const rest = tenants.reduce((left, { amount }) => left - exact(amount), exact(total));
  if (rest !== 0n) add('', rest);
  return [...shares]
    .sort(([, a], [, b]) => Number(b.size > a.size) - Number(b.size < a.size))
    .map(([value, share]) => ({
      value,
      tenants: share.tenants,
      amount: written(share.size, placesOf(total)),
    }));
}
