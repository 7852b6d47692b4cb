// What the caller may do: the rest is not offered.

import { AccessService } from '../gen/meridian/v1/access_pb';
import { useRead } from './calls';

export type Permission =
  | 'view'
  | 'publish'
  | 'consume'
  | 'manage-streams'
  | 'operate'
  | 'manage-access'
  | 'manage-billing'
  | 'audit';

/** Whether the caller may do something on `cluster`, `TENANT/*` or `TENANT/STREAM`. Undefined until that is known. */
export function useAllowed(permission: Permission, resource = 'cluster'): boolean | undefined {
  const { data } = useRead(AccessService.method.checkAccess, { permission, resource }, { every: 60_000 });
  return data?.allowed;
}

/** The same; false until it is known. */
export function useMay(permission: Permission, resource?: string): boolean {
  return useAllowed(permission, resource) ?? false;
}
