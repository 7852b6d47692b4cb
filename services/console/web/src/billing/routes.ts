import { createRoute, lazyRouteComponent } from '@tanstack/react-router';
import { rootRoute } from '../app/root-route';
import { parseBilling } from './search';

const billingRoute = createRoute({
  getParentRoute: () => rootRoute,
  path: '/billing',
  validateSearch: parseBilling,
});

const getParentRoute = () => billingRoute;

const usageRoute = createRoute({
  getParentRoute,
  path: '/',
  component: lazyRouteComponent(() => import('./usage-page'), 'UsagePage'),
});

const spendRoute = createRoute({
  getParentRoute,
  path: 'spend',
  component: lazyRouteComponent(() => import('./spend-page'), 'SpendPage'),
});

const budgetsRoute = createRoute({
  getParentRoute,
  path: 'budgets',
  component: lazyRouteComponent(() => import('./budgets-page'), 'BudgetsPage'),
});

const quotasRoute = createRoute({
  getParentRoute,
  path: 'quotas',
  component: lazyRouteComponent(() => import('./quotas-page'), 'QuotasPage'),
});

const organisationsRoute = createRoute({
  getParentRoute,
  path: 'organisations',
  component: lazyRouteComponent(() => import('./organisations-page'), 'OrganisationsPage'),
});

const organisationRoute = createRoute({
  getParentRoute,
  path: 'organisations/$name',
  component: lazyRouteComponent(() => import('./organisation-page'), 'OrganisationPage'),
});

const cardsRoute = createRoute({
  getParentRoute,
  path: 'cards',
  component: lazyRouteComponent(() => import('./cards-page'), 'CardsPage'),
});

const cardRoute = createRoute({
  getParentRoute,
  path: 'cards/$name',
  component: lazyRouteComponent(() => import('./card-page'), 'CardPage'),
});

const invoicesRoute = createRoute({
  getParentRoute,
  path: 'invoices',
  component: lazyRouteComponent(() => import('./invoices/invoices-page'), 'InvoicesPage'),
});

const invoiceRoute = createRoute({
  getParentRoute,
  path: 'invoices/$number',
  component: lazyRouteComponent(() => import('./invoices/invoice-page'), 'InvoicePage'),
});

const draftRoute = createRoute({
  getParentRoute,
  path: 'drafts/$name',
  component: lazyRouteComponent(() => import('./invoices/invoice-page'), 'DraftPage'),
});

const reconciliationRoute = createRoute({
  getParentRoute,
  path: 'reconciliation',
  component: lazyRouteComponent(() => import('./reconciliation-page'), 'ReconciliationPage'),
});

export const billingRoutes = billingRoute.addChildren([
  usageRoute,
  spendRoute,
  budgetsRoute,
  quotasRoute,
  organisationsRoute,
  organisationRoute,
  cardsRoute,
  cardRoute,
  invoicesRoute,
  invoiceRoute,
  draftRoute,
  reconciliationRoute,
]);
