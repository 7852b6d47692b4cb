import { useNavigate, useSearch } from '@tanstack/react-router';
import { useMemo } from 'react';
import type { BillingSearch } from './search';

interface BillingUrlState {
  search: BillingSearch;
  /** Updates the URL and adds a history entry. */
  pushSearch: (to: BillingSearch) => void;
  /** Updates the URL without a history entry, for typing and sorting. */
  replaceSearch: (to: BillingSearch) => void;
  /** Closes the dialog. */
  close: () => void;
}

/** Returns the Billing search parameters and functions that update them. */
export function useBillingSearch(): BillingUrlState {
  const search = useSearch({ from: '/billing' });
  const navigate = useNavigate();
  return useMemo(() => {
    const change = (replace: boolean) => (to: BillingSearch) =>
      void navigate({
        to: '.',
        search: (before: object) => ({ ...before, ...to }),
        replace,
        resetScroll: false,
      });
    const pushSearch = change(false);
    return {
      search,
      pushSearch,
      replaceSearch: change(true),
      close: () => pushSearch({ do: undefined, row: undefined }),
    };
  }, [search, navigate]);
}
