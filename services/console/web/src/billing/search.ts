// URL search parameters of the Billing pages. They are shared, so that a month or an organisation carries
// over between pages.

import { enumParam, positiveIntParam, textParam } from '../text/search-params';
import { METERS, type Meter } from './meters';
import { isMonth } from './months';

const DIALOGS = ['start', 'create', 'change', 'delete', 'seal', 'credit'] as const;

export interface BillingSearch {
  /** Defaults to the current month, or to all months in the invoice list. */
  month?: string | undefined;
  /** The grouping of rows: comma-separated dimensions, or a label key. */
  split?: string | undefined;
  organisation?: string | undefined;
  tenant?: string | undefined;
  stream?: string | undefined;
  region?: string | undefined;
  /** The meter shown in the chart. */
  meter?: Meter | undefined;
  /** The rate card version. Defaults to the current one. */
  version?: number | undefined;
  /** The invoice line whose usage frames are shown. */
  line?: number | undefined;
  q?: string | undefined;
  sort?: string | undefined;
  /** The open dialog. `row` is the key of the row that it applies to. */
  do?: (typeof DIALOGS)[number] | undefined;
  row?: string | undefined;
}

export function parseBilling(search: Record<string, unknown>): BillingSearch {
  const month = textParam(search.month);
  const line = positiveIntParam(search.line);
  return {
    month: month !== undefined && isMonth(month) ? month : undefined,
    split: textParam(search.split),
    organisation: textParam(search.organisation),
    tenant: textParam(search.tenant),
    stream: textParam(search.stream),
    region: textParam(search.region),
    meter: enumParam(search.meter, METERS),
    version: positiveIntParam(search.version),
    line: line !== undefined && line < 2 ** 32 ? line : undefined,
    q: textParam(search.q),
    sort: textParam(search.sort),
    do: enumParam(search.do, DIALOGS),
    row: textParam(search.row),
  };
}

export const DIMENSIONS = ['organisation', 'tenant', 'stream', 'region', 'principal'] as const;

export type Dimension = (typeof DIMENSIONS)[number];

/** Returns the dimensions to group usage by, in canonical order. Defaults to the tenant. */
export function dimensionsOf(split: string | undefined): Dimension[] {
  const named = DIMENSIONS.filter((entry) => split?.split(',').includes(entry));
  return named.length > 0 ? named : ['tenant'];
}
