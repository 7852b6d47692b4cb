import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { QueueSettingsSchema } from '../../gen/meridian/v1/queues_pb';
import {
  DEFAULT_QUEUE_FORM,
  deadLetterStreamName,
  describeRedrive,
  formErrors,
  formOf,
  lostText,
  mergedForm,
  settingsArgs,
  settingsOf,
  triesText,
} from './queues';

const SETTINGS = create(QueueSettingsSchema, {
  leaseMs: 120_000n,
  maxTries: 3,
  deadLetters: 'orders.mails.dead',
  orderedByKey: true,
  retryAfterMs: 1000n,
});

test('round-trips settings through the form', () => {
  const form = formOf(SETTINGS, 'orders.others.dead');
  expect(form).toEqual({
    ...DEFAULT_QUEUE_FORM,
    lease: '2m',
    tries: '3',
    deadLetters: 'orders.mails.dead',
    isOrdered: true,
  });
  expect(create(QueueSettingsSchema, settingsOf(form))).toEqual(SETTINGS);
  expect(formErrors(form)).toEqual({});
  expect(formOf(SETTINGS, deadLetterStreamName('orders', 'mails')).deadLetters).toBe('');
});

test('rejects settings that cannot be parsed, or that would select a default', () => {
  const bad = {
    ...DEFAULT_QUEUE_FORM,
    lease: '0s',
    tries: '0',
    retryAfter: '5',
    delay: 'soon',
  };
  expect(Object.keys(formErrors(bad)).sort()).toEqual(['delay', 'lease', 'retryAfter', 'tries']);
  expect(formErrors({ ...DEFAULT_QUEUE_FORM, lease: '' })).toHaveProperty('lease');
});

test('the command includes only the changed settings', () => {
  expect(settingsArgs(DEFAULT_QUEUE_FORM, DEFAULT_QUEUE_FORM)).toEqual([]);
  const changed = { ...DEFAULT_QUEUE_FORM, lease: '2m', delay: '5s', isOrdered: true };
  expect(settingsArgs(DEFAULT_QUEUE_FORM, changed)).toEqual([
    '--lease',
    '2m',
    '--delay',
    '5s',
    '--ordered-by-key',
  ]);
  expect(settingsArgs(changed, DEFAULT_QUEUE_FORM)).toEqual([
    '--lease',
    '30s',
    '--delay',
    '0s',
    '--ordered-by-key=false',
  ]);
});

test('preserves concurrent changes to unedited fields', () => {
  const now = { ...DEFAULT_QUEUE_FORM, tries: '9', delay: '5s' };
  expect(mergedForm(DEFAULT_QUEUE_FORM, { ...DEFAULT_QUEUE_FORM, lease: '2m', delay: '1s' }, now)).toEqual({
    ...DEFAULT_QUEUE_FORM,
    lease: '2m',
    tries: '9',
    delay: '1s',
  });
});

test('describes the result of a redrive', () => {
  expect(describeRedrive({ redriven: 0, gone: 0 })).toEqual(['No events were retried.']);
  expect(describeRedrive({ redriven: 1200, gone: 1 })).toEqual([
    '1,200 events will be retried.',
    expect.stringMatching(/^1 event cannot be retried: /),
  ]);
  expect(lostText(0n)).toBeUndefined();
  expect(lostText(7n)).toBe('7 events lost when the dead-letter stream was deleted');
  expect(triesText(SETTINGS)).toBe('up to 3, first retry after 1.0 s');
});
