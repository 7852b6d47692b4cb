// Parses labels, and builds the commands that create and update a stream.

import type { StreamSettings } from '../gen/meridian/v1/streams_pb';
import { formatDuration } from '../text/format';
import { minRegionsArgs } from './min-regions';
import { overrideArgs, type RetentionSettings } from './region-retention';
import { retentionArgs } from './retention';

export type Labels = Readonly<Record<string, string>>;
/** A stream's retention and acknowledgement settings. */
type Guarantees = RetentionSettings & Partial<Pick<StreamSettings, 'minRegions'>>;

const IDEMPOTENCY_WINDOW_LABEL = 'meridian.idempotency-window-ms';
const MIN_IDEMPOTENCY_WINDOW_MS = 1000;
const MAX_IDEMPOTENCY_WINDOW_MS = 86_400_000;

/** Like a node, treats an invalid label as absent. */
export function describeIdempotencyWindow(labels: Labels): string {
  const label = labels[IDEMPOTENCY_WINDOW_LABEL] ?? '';
  const ms = /^\+?\d+$/.test(label) ? Number(label) : 0;
  const isValid = ms >= MIN_IDEMPOTENCY_WINDOW_MS && ms <= MAX_IDEMPOTENCY_WINDOW_MS;
  return isValid ? formatDuration(ms) : `${formatDuration(MAX_IDEMPOTENCY_WINDOW_MS)} (default)`;
}

/** Parses one KEY=VALUE per line. Returns the labels or an error message. */
export function parseLabels(text: string): Labels | string {
  const labels = new Map<string, string>();
  for (const line of text.split('\n').filter((entry) => entry.trim() !== '')) {
    const [, key, value] = /^\s*([^=]+?)\s*=\s*(.*?)\s*$/.exec(line) ?? [];
    if (key === undefined || value === undefined) return `Invalid label “${line}”: expected KEY=VALUE.`;
    if (labels.has(key)) return `Duplicate label “${key}”.`;
    labels.set(key, value);
  }
  return Object.fromEntries(labels);
}

/** Skips the invalid lines, so that the fields that edit labels stay in place while the user types one. */
export function validLabels(text: string): Labels {
  const lines = text.split('\n').map(parseLabels);
  return Object.fromEntries(lines.flatMap((line) => (typeof line === 'string' ? [] : Object.entries(line))));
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
