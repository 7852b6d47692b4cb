// Parses the budget and organisation forms, and builds the equivalent CLI arguments.

import { type Labels, labelsText, parseLabels } from '../streams/settings';

/** Uses the form `--label=-a=b` if the CLI would mistake the value for an option. */
export function option(name: string, value: string): string[] {
  return value.startsWith('-') ? [`${name}=${value}`] : [name, value];
}

/** Returns unedited labels unchanged, because labels set through the API may not survive the line format. */
export function parseEditedLabels(text: string, before: Labels): Labels | string {
  return text === labelsText(before) ? before : parseLabels(text);
}

/** Returns the CLI arguments that change labels, or a tenant's labels if `tenant` is given. */
export function labelArgs(before: Labels, after: Labels, tenant?: string): string[] {
  const [kind, of] = tenant === undefined ? ['label', ''] : ['tenant-label', `${tenant}:`];
  return [
    ...Object.entries(after).flatMap(([key, value]) =>
      before[key] === value ? [] : option(`--${kind}`, `${of}${key}=${value}`),
    ),
    ...Object.keys(before).flatMap((key) =>
      Object.hasOwn(after, key) ? [] : option(`--remove-${kind}`, of + key),
    ),
  ];
}

/** Alert thresholds, in per cent, for a budget that sets none. */
export const DEFAULT_THRESHOLDS = [80, 100];

/** Returns the sorted percentages, or an error message. */
export function parseThresholds(text: string): number[] | string {
  const args = wordsOf(text.replaceAll('%', ''));
  if (args.length === 0 || !args.every((word) => /^[1-9]\d{0,3}$/.test(word)))
    return 'Enter percentages such as 50, 80, 100.';
  return [...new Set(args.map(Number))].sort((a, b) => a - b);
}

/** The editable fields of an organisation. */
export interface OrganisationSettings {
  displayName: string;
  rateCard: string;
  owners: string[];
  labels: Labels;
  tenants: { name: string; labels: Labels }[];
}

export const EMPTY_SETTINGS: OrganisationSettings = {
  displayName: '',
  rateCard: '',
  owners: [],
  labels: {},
  tenants: [],
};

export type OrganisationForm = Record<keyof OrganisationSettings | 'tenantLabels', string>;

export function formOf({
  displayName,
  rateCard,
  owners,
  labels,
  tenants,
}: OrganisationSettings): OrganisationForm {
  const lines = tenants.flatMap(({ name, labels: own }) =>
    Object.entries(own)
      .map(([key, value]) => `${name}:${key}=${value}`)
      .sort(),
  );
  return {
    displayName,
    rateCard,
    owners: owners.join('\n'),
    labels: labelsText(labels),
    tenants: tenants.map(({ name }) => name).join('\n'),
    tenantLabels: lines.join('\n'),
  };
}

/** Returns the parsed settings, or an error for each invalid field. */
export function parseOrganisationForm(
  form: OrganisationForm,
  before: OrganisationSettings,
): { terms?: OrganisationSettings; errors: Partial<OrganisationForm> } {
  const errors: Partial<OrganisationForm> = {};
  const [owners, names] = [wordsOf(form.owners), wordsOf(form.tenants)];
  const labels = parseEditedLabels(form.labels, before.labels);
  if (typeof labels === 'string') errors.labels = labels;
  const previous = new Map(before.tenants.map(({ name, labels: own }) => [name, own]));
  const own =
    form.tenantLabels === formOf(before).tenantLabels
      ? previous
      : parseTenantLabels(form.tenantLabels, new Set(names), previous);
  if (typeof own === 'string') errors.tenantLabels = own;
  if (typeof labels === 'string' || typeof own === 'string') return { errors };
  const tenants = names.map((name) => ({ name, labels: own.get(name) ?? {} }));
  return {
    terms: { displayName: form.displayName, rateCard: form.rateCard, owners, labels, tenants },
    errors,
  };
}

/** Accepts lines for a tenant that is being removed; its labels are dropped with it. */
function parseTenantLabels(
  text: string,
  names: ReadonlySet<string>,
  previous: ReadonlyMap<string, Labels>,
): Map<string, Labels> | string {
  const lines = new Map<string, string[]>();
  for (const line of text.split('\n').filter((entry) => entry.trim() !== '')) {
    const [, tenant, label] = /^\s*([\w.-]+):(.*)$/.exec(line) ?? [];
    if (tenant === undefined || label === undefined)
      return `Invalid tenant label “${line}”: expected TENANT:KEY=VALUE.`;
    if (!names.has(tenant) && !previous.has(tenant))
      return `“${tenant}” is not a tenant of this organisation.`;
    lines.set(tenant, [...(lines.get(tenant) ?? []), label]);
  }
  const all = new Map<string, Labels>();
  for (const [tenant, own] of lines) {
    const labels = parseEditedLabels(own.join('\n'), previous.get(tenant) ?? {});
    if (typeof labels === 'string') return `${tenant}: ${labels}`;
    all.set(tenant, labels);
  }
  return all;
}

/** Returns the CLI arguments that change `before` into `after`. */
export function organisationArgs(before: OrganisationSettings, after: OrganisationSettings): string[] {
  const previous = new Map(before.tenants.map(({ name, labels }) => [name, labels]));
  const card = after.rateCard === '' ? ['--no-rate-card'] : ['--rate-card', after.rateCard];
  return [
    ...(after.displayName === before.displayName ? [] : option('--display-name', after.displayName)),
    ...(after.rateCard === before.rateCard ? [] : card),
    ...memberArgs(
      'tenant',
      [...previous.keys()],
      after.tenants.map(({ name }) => name),
    ),
    ...after.tenants.flatMap(({ name, labels }) => labelArgs(previous.get(name) ?? {}, labels, name)),
    ...memberArgs('owner', before.owners, after.owners),
    ...labelArgs(before.labels, after.labels),
  ];
}

function memberArgs(kind: string, before: readonly string[], after: readonly string[]): string[] {
  const [previous, has] = [new Set(before), new Set(after)];
  return [
    ...after.flatMap((name) => (previous.has(name) ? [] : [`--${kind}`, name])),
    ...before.flatMap((name) => (has.has(name) ? [] : [`--remove-${kind}`, name])),
  ];
}

function wordsOf(text: string): string[] {
  return [...new Set(text.split(/[\s,]+/).filter((word) => word !== ''))];
}

/** Formats labels on one line, separated by commas. */
export function labelsLine(labels: Labels): string {
  return labelsText(labels).replaceAll('\n', ', ');
}
