import { createRoute, lazyRouteComponent } from '@tanstack/react-router';
import { rootRoute } from '../app/root-route';
import { parseAudit, parseGrants, parseList, parsePermissionCheck } from './search';

const getParentRoute = () => rootRoute;

const whoRoute = createRoute({
  getParentRoute,
  path: '/access',
  validateSearch: parsePermissionCheck,
  component: lazyRouteComponent(() => import('./identity-page'), 'IdentityPage'),
});

const accountsRoute = createRoute({
  getParentRoute,
  path: '/access/accounts',
  validateSearch: parseList,
  component: lazyRouteComponent(() => import('./accounts-page'), 'AccountsPage'),
});

const keysRoute = createRoute({
  getParentRoute,
  path: '/access/keys',
  validateSearch: parseList,
  component: lazyRouteComponent(() => import('./keys-page'), 'KeysPage'),
});

const grantsRoute = createRoute({
  getParentRoute,
  path: '/access/grants',
  validateSearch: parseGrants,
  component: lazyRouteComponent(() => import('./grants-page'), 'GrantsPage'),
});

const tenantsRoute = createRoute({
  getParentRoute,
  path: '/access/tenants',
  validateSearch: parseList,
  component: lazyRouteComponent(() => import('./tenants-page'), 'TenantsPage'),
});

const auditRoute = createRoute({
  getParentRoute,
  path: '/access/audit',
  validateSearch: parseAudit,
  component: lazyRouteComponent(() => import('./audit-page'), 'AuditPage'),
});

export const accessRoutes = [
  whoRoute,
  accountsRoute,
  keysRoute,
  grantsRoute,
  tenantsRoute,
  auditRoute,
] as const;
