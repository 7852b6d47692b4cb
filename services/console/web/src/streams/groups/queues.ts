// Parses and describes work queue settings, and builds the equivalent CLI arguments.

import type { MessageInitShape } from '@bufbuild/protobuf';
import type { QueueSettings, QueueSettingsSchema, RedriveResponse } from '../../gen/meridian/v1/queues_pb';
import { formatCount, formatDuration, pluralise } from '../../text/format';
import { ageText, parseDuration } from '../retention';
import { option } from '../settings';

/** The values of the queue settings form. */
export interface QueueForm {
  lease: string;
  tries: string;
  retryAfter: string;
  /** Empty for no delay. */
  delay: string;
  /** Empty for the default stream, which is named after the queue. */
  deadLetters: string;
  isOrdered: boolean;
}

export const DEFAULT_QUEUE_FORM: QueueForm = {
  lease: '30s',
  tries: '5',
  retryAfter: '1s',
  delay: '',
  deadLetters: '',
  isOrdered: false,
};

/** Returns the name of a queue's default dead-letter stream. */
export function deadLetterStreamName(stream: string, queue: string): string {
  return `${stream}.${queue.replaceAll('.', '_')}.dead`;
}

/**
 * Leaves the default dead-letter stream blank, because naming a stream requires permission to publish to it.
 */
export function formOf(settings: QueueSettings, defaultDeadLetterStream: string): QueueForm {
  return {
    lease: ageText(settings.leaseMs),
    tries: String(settings.maxTries),
    retryAfter: ageText(settings.retryAfterMs),
    delay: settings.delayMs === 0n ? '' : ageText(settings.delayMs),
    deadLetters: settings.deadLetters === defaultDeadLetterStream ? '' : settings.deadLetters,
    isOrdered: settings.orderedByKey,
  };
}

/** Returns an error message for each field that cannot be sent. The server would replace 0 with a default. */
export function formErrors(form: QueueForm): Partial<Record<keyof QueueForm, string>> {
  const errors = {
    lease: durationError(form.lease, 1n),
    tries: /^[1-9]\d{0,8}$/.test(form.tries) ? undefined : 'Enter a whole number, 1 or greater.',
    retryAfter: durationError(form.retryAfter, 1n),
    delay: durationError(form.delay.trim() || '0s', 0n),
  };
  return Object.fromEntries(Object.entries(errors).filter(([, error]) => error !== undefined));
}

function durationError(text: string, minMs: bigint): string | undefined {
  const ms = parseDuration(text);
  return ms === undefined || ms < minMs ? 'Enter a duration such as 30s, 5m or 1h.' : undefined;
}

/** Converts a valid form to settings. */
export function settingsOf(form: QueueForm): MessageInitShape<typeof QueueSettingsSchema> {
  return {
    leaseMs: parseDuration(form.lease) ?? 0n,
    maxTries: Number(form.tries),
    retryAfterMs: parseDuration(form.retryAfter) ?? 0n,
    delayMs: parseDuration(form.delay) ?? 0n,
    deadLetters: form.deadLetters,
    orderedByKey: form.isOrdered,
  };
}

/** Applies the edited fields to the current settings, preserving concurrent changes to the other fields. */
export function mergedForm(before: QueueForm, inputText: QueueForm, now: QueueForm): QueueForm {
  const changed = Object.entries(inputText).filter(
    ([key, value]) => before[key as keyof QueueForm] !== value,
  );
  return { ...now, ...Object.fromEntries(changed) };
}

/** Returns the CLI arguments that change `before` into `after`. */
export function settingsArgs(before: QueueForm, after: QueueForm): string[] {
  const changed = (key: keyof QueueForm) => before[key] !== after[key];
  return [
    ...(changed('lease') ? ['--lease', after.lease.trim()] : []),
    ...(changed('tries') ? ['--max-tries', after.tries] : []),
    ...(changed('retryAfter') ? ['--retry-after', after.retryAfter.trim()] : []),
    ...(changed('delay') ? ['--delay', after.delay.trim() || '0s'] : []),
    ...(changed('deadLetters') ? option('--dead-letters', after.deadLetters) : []),
    ...(changed('isOrdered') ? [after.isOrdered ? '--ordered-by-key' : '--ordered-by-key=false'] : []),
  ];
}

/** `up to 5, first retry after 1.0 s` */
export function triesText({ maxTries, retryAfterMs }: Pick<QueueSettings, 'maxTries' | 'retryAfterMs'>) {
  return maxTries === 1
    ? '1 (no retries)'
    : `up to ${formatCount(maxTries)}, first retry after ${formatDuration(retryAfterMs)}`;
}

/** Events whose dead letters were deleted with their stream, and events that were dropped before a worker handled them. */
export function lostText(lost: bigint, dropped = 0n): string | undefined {
  const parts = [
    dropped > 0n &&
      `${pluralise(dropped, 'event')} never processed because of retention, a trim, compaction or a skipped transaction (an upper bound if the stream has transactions)`,
    lost > 0n && `${pluralise(lost, 'event')} lost when the dead-letter stream was deleted`,
  ];
  return parts.filter(Boolean).join('; ') || undefined;
}

/** Returns one sentence for each outcome of a redrive. */
export function describeRedrive({ redriven, gone }: Pick<RedriveResponse, 'redriven' | 'gone'>): string[] {
  return [
    redriven === 0 ? 'No events were retried.' : `${pluralise(redriven, 'event')} will be retried.`,
    ...(gone > 0
      ? [
          `${pluralise(gone, 'event')} cannot be retried: the content is no longer in the stream and is not in the dead-letter queue.`,
        ]
      : []),
  ];
}
