// Hooks for the caller's identity and tenants.

import { useRpcQuery } from '../api/calls';
import { usePages } from '../api/pages';
import { useHasPermission } from '../api/permissions';
import { AccessService, type WhoAmIResponse } from '../gen/meridian/v1/access_pb';

/** The cluster's internal tenant. Users cannot publish to or change its streams. */
export const SYSTEM_TENANT = 'system';

export function useWhoAmI(): WhoAmIResponse | undefined {
  return useRpcQuery(AccessService.method.whoAmI, {}, { refetchIntervalMs: 60_000 }).data;
}

const makeRequest = (pageToken: string) => ({ pageToken });

/** Returns the tenants in which the caller has any permission. */
export function useTenants(): readonly string[] {
  const { rows } = usePages(
    AccessService.method.listTenants,
    makeRequest,
    ({ tenants, nextPageToken }) => ({ rows: tenants.map(({ name }) => name), next: nextPageToken }),
    { all: true },
  );
  return rows;
}

/** Returns the tenant from the URL, or else the caller's own. `undefined` while loading. */
export function useTenant(named: string | undefined): string | undefined {
  const own = useWhoAmI()?.tenant;
  const [first] = useTenants();
  return named ?? (own === '' ? first : own);
}

/** Returns the `--tenant` arguments, or none for the caller's own tenant. */
export function useTenantArgs(tenant: string): string[] {
  return useWhoAmI()?.tenant === tenant ? [] : ['--tenant', tenant];
}

/** Whether the caller can create at least some streams in the tenant. */
export function useCanCreateStream(tenant: string | undefined): boolean {
  const canCreateAny = useHasPermission('manage-streams', `${tenant ?? 'default'}/*`);
  const grants = useWhoAmI()?.grants ?? [];
  const canCreateSome = grants.some(
    ({ role, resource }) => ['developer', 'owner'].includes(role) && resource.startsWith(`${tenant}/`),
  );
  return tenant !== undefined && tenant !== SYSTEM_TENANT && (canCreateAny || canCreateSome);
}
