// What several of these pages read. Nodes leave out of lists what is not the caller's.

import { type Reading, useRead } from '../api/calls';
import { type Pages, usePages } from '../api/pages';
import { useAllowed } from '../api/permissions';
import { BillingService, type GetMeteringResponse } from '../gen/meridian/v1/billing_pb';
import type { Organisation, RateCard } from '../gen/meridian/v1/terms_pb';

export const BILLING = BillingService.method;

/** For what grows with usage. A node that is asked first reads all usage that there is. */
export const GROWING = { every: 5000, timeoutMs: 60_000 };
/** For what a node computes from the first frame on. */
export const REPLAYED = { timeoutMs: 600_000 };
/** The most rows of a page of usage or cost. */
export const PAGE_SIZE = 10_000;

const ask = (pageToken: string) => ({ pageToken });

export function useMetering(): Reading<GetMeteringResponse> {
  return useRead(BILLING.getMetering, {}, GROWING);
}

export function useOrganisations(): Pages<Organisation> {
  return usePages(
    BILLING.listOrganisations,
    ask,
    ({ organisations, nextPageToken }) => ({ rows: organisations, next: nextPageToken }),
    { all: true, every: 60_000 },
  );
}

export function useCards(): Pages<RateCard> {
  return usePages(
    BILLING.listRateCards,
    ask,
    ({ rateCards, nextPageToken }) => ({ rows: rateCards, next: nextPageToken }),
    { all: true },
  );
}

/** Rows of the question before would stand under the wrong heads. */
export function fresh<Row>(pages: Pages<Row>): Pages<Row> {
  return pages.isOld ? { ...pages, rows: [], isLoading: true } : pages;
}

/** Undefined: not known yet. */
export interface Sight {
  /** The caller sees and changes all. */
  bills: boolean | undefined;
  /** That, or it owns an organisation. */
  owns: boolean | undefined;
}

export function useSight(): Sight {
  const bills = useAllowed('manage-billing');
  const { rows, isLoading } = useOrganisations();
  if (bills === true || rows.length > 0) return { bills, owns: true };
  return { bills, owns: isLoading ? undefined : bills };
}
