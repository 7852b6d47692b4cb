import { useNavigate, useSearch } from '@tanstack/react-router';
import { useMemo } from 'react';
import type { BillingSearch } from './search';

interface Address {
  search: BillingSearch;
  /** Changes it as a step of its own, which the back button takes back. */
  go: (to: BillingSearch) => void;
  /** The same in the place of the last step: for what is typed, or sorted. */
  amend: (to: BillingSearch) => void;
  /** Closes the dialog. */
  close: () => void;
}

/** What the page shows, and how to change that. */
export function useAddress(): Address {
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
    const go = change(false);
    return { search, go, amend: change(true), close: () => go({ do: undefined, row: undefined }) };
  }, [search, navigate]);
}
