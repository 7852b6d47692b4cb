// Splits an invoice's total by a tenant label.

import type { Invoice } from '../../gen/meridian/v1/invoice_pb';
import { decimalPlaces, formatDecimal, parseDecimal } from '../decimal';

export interface LabelShare {
  /** The label's value. Empty for tenants without the label and for costs of no tenant. */
  value: string;
  tenants: string[];
  amount: string;
}

export function labelKeys({ tenants }: Invoice): string[] {
  return [...new Set(['project', ...tenants.flatMap(({ labels }) => Object.keys(labels)).sort()])];
}

/** Returns the shares, largest first. They sum to the invoice total. */
export function sharesBy({ tenants, total }: Invoice, key: string): LabelShare[] {
  const shares = new Map<string, { tenants: string[]; size: bigint }>();
  const add = (value: string, size: bigint, ...names: string[]) => {
    const share = shares.get(value) ?? { tenants: [], size: 0n };
    share.tenants.push(...names);
    share.size += size;
    shares.set(value, share);
  };
  for (const { name, labels, amount } of tenants)
    add((Object.hasOwn(labels, key) && labels[key]) || '', parseDecimal(amount), name);
  const rest = tenants.reduce((left, { amount }) => left - parseDecimal(amount), parseDecimal(total));
  if (rest !== 0n) add('', rest);
  return [...shares]
    .sort(([, a], [, b]) => Number(b.size > a.size) - Number(b.size < a.size))
    .map(([value, share]) => ({
      value,
      tenants: share.tenants,
      amount: formatDecimal(share.size, decimalPlaces(total)),
    }));
}
