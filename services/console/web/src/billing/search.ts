// What the addresses of these pages say. They share their words, so that a month or an organisation can be taken along.

import { choice, positive, text } from '../text/address';
import { METERS, type Meter } from './meters';
import { isMonth } from './months';

const DIALOGS = ['start', 'create', 'change', 'delete', 'seal', 'credit'] as const;

export interface BillingSearch {
  /** Absent: the present one; in the list of invoices, all. */
  month?: string | undefined;
  /** What rows are of: dimensions with commas between, or the key of a label. */
  split?: string | undefined;
  organisation?: string | undefined;
  tenant?: string | undefined;
  stream?: string | undefined;
  region?: string | undefined;
  /** The one in the chart. */
  meter?: Meter | undefined;
  /** Of a rate card; absent: as it is. */
  version?: number | undefined;
  /** The line of an invoice whose frames are shown. */
  line?: number | undefined;
  q?: string | undefined;
  sort?: string | undefined;
  /** The dialog that is open, and the row that it is about. */
  do?: (typeof DIALOGS)[number] | undefined;
  row?: string | undefined;
}

export function parseBilling(search: Record<string, unknown>): BillingSearch {
  const month = text(search.month);
  const line = positive(search.line);
  return {
    month: month !== undefined && isMonth(month) ? month : undefined,
    split: text(search.split),
    organisation: text(search.organisation),
    tenant: text(search.tenant),
    stream: text(search.stream),
    region: text(search.region),
    meter: choice(search.meter, METERS),
    version: positive(search.version),
    line: line !== undefined && line < 2 ** 32 ? line : undefined,
    q: text(search.q),
    sort: text(search.sort),
    do: choice(search.do, DIALOGS),
    row: text(search.row),
  };
}

export const DIMENSIONS = ['organisation', 'tenant', 'stream', 'region', 'principal'] as const;

export type Dimension = (typeof DIMENSIONS)[number];

/** What usage is split by, in one order; by tenant where the address names nothing. */
export function dimensionsOf(split: string | undefined): Dimension[] {
  const named = DIMENSIONS.filter((one) => split?.split(',').includes(one));
  return named.length > 0 ? named : ['tenant'];
}
