// Hooks that check the caller's permissions, so that pages can hide forbidden actions.

import { AccessService } from '../gen/meridian/v1/access_pb';
import { useRpcQuery } from './calls';

export type Permission =
  | 'view'
  | 'publish'
  | 'consume'
  | 'manage-streams'
  | 'operate'
  | 'manage-access'
  | 'manage-billing'
  | 'audit';

/**
 * Whether the caller has a permission on `cluster`, `TENANT/*` or `TENANT/STREAM`. `undefined` while loading.
 */
export function usePermission(permission: Permission, resource = 'cluster'): boolean | undefined {
  const { data } = useRpcQuery(
    AccessService.method.checkAccess,
    { permission, resource },
    { refetchIntervalMs: 60_000 },
  );
  return data?.allowed;
}

/** Like `usePermission`, but false while loading. */
export function useHasPermission(permission: Permission, resource?: string): boolean {
  return usePermission(permission, resource) ?? false;
}
