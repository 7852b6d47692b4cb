import { create } from '@bufbuild/protobuf';
import { expect, test } from 'vitest';
import { PreviewLinkUpdateResponseSchema } from '../gen/meridian/v1/links_pb';
import { linkChange, linkWarnings, toLinkForm } from './link-settings';

test('an update has only the edited settings', () => {
  const before = toLinkForm({ maxBytesPerSecond: 1_000_000n, compression: false });
  expect(linkChange(before, { ...before, compression: 'on' })).toEqual({
    update: { compression: true },
    options: ['--compression', 'on'],
  });
  expect(linkChange(before, { ...before, limit: '0.5' })).toEqual({
    update: { maxBytesPerSecond: 524_288n },
    options: ['--limit', '512KiB'],
  });
  expect(linkChange(before, { ...before, limit: '' })?.update).toEqual({ removeLimit: true });
  for (const limit of ['0', '-1', 'fast']) expect(linkChange(before, { ...before, limit })).toBeUndefined();
});

test('warns of a low limit, and says when events can be missed', () => {
  const link = { origin: 'us', region: 'eu', maxBytesPerSecond: 2048n };
  const harmless = create(PreviewLinkUpdateResponseSchema, { link, publishedBytesPerSecond: 2048n });
  expect(linkWarnings(harmless, 0)).toEqual([]);
  const harmful = create(PreviewLinkUpdateResponseSchema, {
    link,
    publishedBytesPerSecond: 4096n,
    gapAtMs: 600_000n,
    gapStream: { tenant: 'shop', stream: 'orders' },
  });
  expect(linkWarnings(harmful, 0)).toEqual([
    expect.stringMatching(/^The limit is below the publish rate of us/),
    expect.stringMatching(/^Region eu can start to miss events in 10 min .* shop\/orders/),
  ]);
});

test('warns only of gaps within 90 days', () => {
  const preview = create(PreviewLinkUpdateResponseSchema, {
    link: { origin: 'us', region: 'eu', paused: true },
    publishedBytesPerSecond: 1n,
    gapAtMs: 90n * 86_400_000n + 1n,
    gapStream: { tenant: 'shop', stream: 'orders' },
  });
  expect(linkWarnings(preview, 0)).toEqual([]);
  expect(linkWarnings(preview, 1)).toHaveLength(1);
});
