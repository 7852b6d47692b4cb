// Queries shared by the Billing pages. Nodes filter each list by the caller's access.

import { type QueryResult, useRpcQuery } from '../api/calls';
import { type Pages, usePages } from '../api/pages';
import { usePermission } from '../api/permissions';
import { BillingService, type GetMeteringResponse } from '../gen/meridian/v1/billing_pb';
import type { Organisation, RateCard } from '../gen/meridian/v1/terms_pb';

export const BILLING = BillingService.method;

/** The timeout is long because a node reads all recorded usage on its first request. */
export const USAGE_QUERY_OPTIONS = { refetchIntervalMs: 5000, timeoutMs: 60_000 };
/** Options for calls that a node computes from the first usage frame. */
export const REPLAY_OPTIONS = { timeoutMs: 600_000 };
/** The maximum number of rows in a page of usage or cost. */
export const PAGE_SIZE = 10_000;

const makeRequest = (pageToken: string) => ({ pageToken });

export function useMetering(): QueryResult<GetMeteringResponse> {
  return useRpcQuery(BILLING.getMetering, {}, USAGE_QUERY_OPTIONS);
}

export function useOrganisations(): Pages<Organisation> {
  return usePages(
    BILLING.listOrganisations,
    makeRequest,
    ({ organisations, nextPageToken }) => ({ rows: organisations, next: nextPageToken }),
    { all: true, refetchIntervalMs: 60_000 },
  );
}

export function useCards(): Pages<RateCard> {
  return usePages(
    BILLING.listRateCards,
    makeRequest,
    ({ rateCards, nextPageToken }) => ({ rows: rateCards, next: nextPageToken }),
    { all: true },
  );
}

/** Hides the rows of the previous query, which would appear under the wrong column headers. */
export function withoutPlaceholder<Row>(pages: Pages<Row>): Pages<Row> {
  return pages.isPlaceholder ? { ...pages, rows: [], isLoading: true } : pages;
}

/** The caller's access to billing. Fields are `undefined` while loading. */
export interface BillingAccess {
  /** Whether the caller can view and change all billing data. */
  canManageBilling: boolean | undefined;
  /** Whether the caller owns an organisation or can manage billing. */
  ownsOrganisation: boolean | undefined;
}

export function useBillingAccess(): BillingAccess {
  const canManageBilling = usePermission('manage-billing');
  const { rows, isLoading } = useOrganisations();
  if (canManageBilling === true || rows.length > 0) return { canManageBilling, ownsOrganisation: true };
  return { canManageBilling, ownsOrganisation: isLoading ? undefined : canManageBilling };
}
