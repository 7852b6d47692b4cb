// What can be granted, in the words that are stored.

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
  viewer: 'sees streams, their settings, and how far copies are',
  publisher: 'sees, and publishes',
  consumer: 'sees, and reads events',
  developer: 'publishes, reads; creates, changes and deletes streams',
  operator: 'sees everything; nodes, shards, regions; no events but those of the audit stream',
  auditor: 'sees, and reads the audit stream',
  billing: 'sees everything; organisations, quotas, prices and invoices; on cluster alone',
  owner: 'everything, and grants it to others',
} as const;

export type Role = keyof typeof ROLES;

export const ROLE_NAMES = Object.keys(ROLES) as Role[];

export function isRole(text: string): text is Role {
  return Object.hasOwn(ROLES, text);
}

/** What is wrong with the name of a user or a service account. */
export function principalError(name: string): string | undefined {
  if (name === '') return undefined;
  return /^(user|service):[\w.@+-]+$/.test(name) ? undefined : 'Write user:NAME@example.com or service:NAME.';
}

/** What a grant can be for. */
export const RESOURCES = 'cluster, TENANT/*, TENANT/STREAM, TENANT/PREFIX* or TENANT/STREAM@GROUP.';

/** What is wrong with what a grant is for, of this role if it is given. */
export function resourceError(resource: string, role?: Role): string | undefined {
  if (resource === '' || resource === 'cluster') return undefined;
  if (role === 'billing') return 'The role billing is granted on cluster alone.';
  if (!/^[\w][\w.-]*\/(\*|[\w][\w.-]*(\*|@[\w][\w.-]*)?)$/.test(resource)) return `Write ${RESOURCES}`;
  const isRead = role === undefined || role === 'viewer' || role === 'consumer';
  return isRead || !resource.includes('@') ? undefined : 'A single group takes viewer or consumer.';
}
