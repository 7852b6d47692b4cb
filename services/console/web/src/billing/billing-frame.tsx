import { Link } from '@tanstack/react-router';
import type { ReactNode } from 'react';
import { ErrorAlert } from '../ui/error-alert';
import { EmptyState, Page } from '../ui/page';
import { type BillingAccess, useBillingAccess, useOrganisations } from './queries';

const TABS = [
  ['/billing', 'Usage', undefined],
  ['/billing/spend', 'Spend', 'ownsOrganisation'],
  ['/billing/budgets', 'Budgets', 'ownsOrganisation'],
  ['/billing/quotas', 'Quotas', undefined],
  ['/billing/invoices', 'Invoices', 'ownsOrganisation'],
  ['/billing/organisations', 'Organisations', 'ownsOrganisation'],
  ['/billing/cards', 'Rate cards', 'ownsOrganisation'],
  ['/billing/reconciliation', 'Reconciliation', 'canManageBilling'],
] as const;

interface BillingFrameProps {
  title?: string;
  /** The access that the page requires. If omitted, everyone can view it. */
  needs?: keyof BillingAccess;
  headerExtra?: ReactNode;
  children: ReactNode;
}

/**
 * The heading and tabs shared by the Billing pages. Children are not mounted, and so send no requests, until
 * access is confirmed.
 */
export function BillingFrame({ title = 'Billing', needs, headerExtra, children }: BillingFrameProps) {
  const access = useBillingAccess();
  const { apiError } = useOrganisations();
  const canView = needs === undefined || access[needs];
  return (
    <Page title={title} headerExtra={canView && headerExtra}>
      <nav className="tabs" aria-label="Billing pages">
        {TABS.filter(([, , requiredAccess]) => requiredAccess === undefined || access[requiredAccess]).map(
          ([to, text]) => (
            <Link key={to} to={to} activeOptions={{ exact: to === '/billing', includeSearch: false }}>
              {text}
            </Link>
          ),
        )}
      </nav>
      {canView && children}
      {canView === undefined &&
        (apiError === undefined ? <p role="status">Loading…</p> : <ErrorAlert apiError={apiError} />)}
      {canView === false && (
        <EmptyState>
          This page is available only to {needs === 'ownsOrganisation' && 'organisation owners and '}
          principals with the billing role on the cluster.
        </EmptyState>
      )}
    </Page>
  );
}
