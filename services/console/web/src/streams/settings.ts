// Validates a stream's name, partitions and labels, and builds the commands that set them.

import type { StreamSettings } from '../gen/meridian/v1/streams_pb';
import { minRegionsArgs } from './min-regions';
import { overrideArgs, type RetentionSettings } from './region-retention';
import { retentionArgs } from './retention';

export const MAX_PARTITIONS = 1024;
const MAX_NAME_BYTES = 249;
const MAX_LABELS = 64;
const MAX_LABEL_KEY_BYTES = 63;
const MAX_LABEL_VALUE_BYTES = 256;

export type Labels = Readonly<Record<string, string>>;
/** A stream's retention and acknowledgement settings. */
type Guarantees = RetentionSettings & Partial<Pick<StreamSettings, 'minRegions'>>;

/** Returns an error message if the name of a stream, tenant or region is invalid. */
export function nameError(name: string): string | undefined {
  if (!/^[\w.-]*$/.test(name)) return 'Use only the characters a-z A-Z 0-9 . _ -';
  if (/^[.-]/.test(name)) return 'Must start with a letter, a digit or _.';
  return name.length > MAX_NAME_BYTES ? `Must be at most ${MAX_NAME_BYTES} characters.` : undefined;
}

/** Returns an error message if the partition count is invalid. `min` is the current count. */
export function partitionsError(text: string, min = 1): string | undefined {
  const count = Number(text);
  if (/^\d+$/.test(text) && count >= min && count <= MAX_PARTITIONS) return undefined;
  return min > 1
    ? `Must be between ${min} (the current count) and ${MAX_PARTITIONS}. Partitions cannot be removed.`
    : `Must be between 1 and ${MAX_PARTITIONS}.`;
}

/** Parses one KEY=VALUE per line. Returns the labels or an error message. */
export function parseLabels(text: string): Labels | string {
  const labels = new Map<string, string>();
  const bytes = (part: string) => new TextEncoder().encode(part).length;
  for (const line of text.split('\n').filter((entry) => entry.trim() !== '')) {
    const [, key, value] = /^\s*([^=]+?)\s*=\s*(.*?)\s*$/.exec(line) ?? [];
    if (key === undefined || value === undefined) return `Invalid label “${line}”: expected KEY=VALUE.`;
    if (labels.has(key)) return `Duplicate label “${key}”.`;
    if (bytes(key) > MAX_LABEL_KEY_BYTES)
      return `The label key “${key}” is longer than ${MAX_LABEL_KEY_BYTES} bytes.`;
    if (bytes(value) > MAX_LABEL_VALUE_BYTES)
      return `The value of label “${key}” is longer than ${MAX_LABEL_VALUE_BYTES} bytes.`;
    labels.set(key, value);
  }
  return labels.size > MAX_LABELS ? `At most ${MAX_LABELS} labels are allowed.` : Object.fromEntries(labels);
}

export function labelsText(labels: Labels): string {
  return Object.entries(labels)
    .map(([key, value]) => `${key}=${value}`)
    .sort()
    .join('\n');
}

export function createArgs(
  name: string,
  partitions: string,
  labels: Labels,
  guarantees: Guarantees = {},
): string[] {
  const named = Object.entries(labels).flatMap(([key, value]) => option('--label', `${key}=${value}`));
  return [
    'stream',
    'create',
    name,
    '--partitions',
    partitions,
    ...retentionArgs({}, guarantees),
    ...minRegionsArgs(0, guarantees.minRegions),
    ...named,
  ];
}

/** Builds the update command, with only the changed settings. */
export function updateArgs(
  name: string,
  before: Pick<StreamSettings, 'partitions' | 'labels'> & Guarantees,
  partitions: string,
  labels: Labels,
  guarantees: Guarantees = {},
): string[] {
  const set = Object.entries(labels).filter(([key, value]) => before.labels[key] !== value);
  const removed = Object.keys(before.labels).filter((key) => !Object.hasOwn(labels, key));
  return [
    'stream',
    'update',
    name,
    ...(Number(partitions) === before.partitions ? [] : ['--partitions', partitions]),
    ...retentionArgs(before, guarantees),
    ...overrideArgs(before, guarantees),
    ...minRegionsArgs(before.minRegions, guarantees.minRegions),
    ...set.flatMap(([key, value]) => option('--label', `${key}=${value}`)),
    ...removed.flatMap((key) => option('--remove-label', key)),
  ];
}

/** Joins the value with `=` if it starts with a dash, which the CLI would mistake for an option. */
export function option(name: string, value: string): string[] {
  return value.startsWith('-') ? [`${name}=${value}`] : [name, value];
}
