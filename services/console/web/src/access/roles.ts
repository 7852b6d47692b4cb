// Roles and permissions, under their stored names, and the text form of grants.

export const PERMISSIONS = [
  'view',
  'publish',
  'consume',
  'manage-streams',
  'operate',
  'manage-access',
  'manage-billing',
  'audit',
] as const;

export type Permission = (typeof PERMISSIONS)[number];

export const ROLES = {
  viewer: 'can view streams, their settings and replication lag',
  publisher: 'can view streams and publish events',
  consumer: 'can view streams and consume events',
  developer: 'can publish and consume events, and create, update and delete streams',
  operator:
    'can view everything and manage nodes, shards and regions; can read only the events of the audit stream',
  auditor: 'can view streams and read the audit stream',
  billing:
    'can view everything and manage organisations, quotas, prices and invoices; applies only to the whole cluster',
  owner: 'has all permissions and can grant roles to others',
} as const;

export type Role = keyof typeof ROLES;

export const ROLE_NAMES = Object.keys(ROLES) as Role[];

export function isRole(text: string): text is Role {
  return Object.hasOwn(ROLES, text);
}

/** The forms that a grant's principal can take, for hints. */
export const GRANTEE_SYNTAX = 'user:NAME@example.com, service:NAME or group:NAME.';

export interface GrantFields {
  principal: string;
  role: string;
  resource: string;
}

/** Formats a grant as in URLs and the audit stream. */
export function formatGrant({ principal, role, resource }: GrantFields): string {
  return `${principal} ${role} ${resource}`;
}

/** Parses a grant, or a lone principal. Only the principal can contain spaces, so it splits from the right. */
export function parseGrant(text: string): GrantFields {
  const [, principal = text, role = '', resource = ''] = /^(.*) (\S+) (\S+)$/s.exec(text) ?? [];
  return isRole(role) ? { principal, role, resource } : { principal: text, role: '', resource: '' };
}

/** The forms that a grant's resource can take, for hints. */
export const RESOURCE_SYNTAX = 'cluster, TENANT/*, TENANT/STREAM, TENANT/PREFIX* or TENANT/STREAM@GROUP.';
