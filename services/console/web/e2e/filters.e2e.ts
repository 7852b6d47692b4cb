// Browser test of filters, scheduled events and the idempotency window.

import { createClient } from '@connectrpc/connect';
import { createGrpcWebTransport } from '@connectrpc/connect-web';
import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { EventService } from '../src/gen/meridian/v1/events_pb';
import { QueueService } from '../src/gen/meridian/v1/queues_pb';
import { a11yViolations, launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

const HOSTILE = '<img src=x onerror=alert(1)>';
const FILTER = `headers.type == "refund" && value.amount > 100 && key != "${HOSTILE}"`;
const HOUR_MS = 3_600_000;

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ regions: ['us'] })]);
  cluster.run('stream create orders --partitions 1 --label meridian.idempotency-window-ms=600000'.split(' '));
  const transport = createGrpcWebTransport({ baseUrl: cluster.console });
  const stream = { stream: 'orders' };
  const bytes = (text: string) => new TextEncoder().encode(text);
  const event = (value: string, headers: Record<string, string>) => ({
    key: bytes('ada'),
    value: bytes(value),
    headers: Object.entries(headers).map(([key, text]) => ({ key, value: bytes(text) })),
  });
  const later = (hours: number) => ({ 'meridian-deliver-at': String(Date.now() + hours * HOUR_MS) });
  const events = [
    event('{"amount":250}', { type: 'refund', ...later(2) }),
    event(JSON.stringify({ amount: 101, note: HOSTILE }), { type: 'refund', note: HOSTILE, ...later(1) }),
    event('{"amount":5}', { type: 'refund' }),
    event('{"amount":900}', { type: 'order' }),
    event('{"amount":"many"}', { type: 'refund' }),
  ];
  await createClient(EventService, transport).publish({ stream, events });
  const queues = createClient(QueueService, transport);
  await queues.putQueue({ stream, group: 'refunds' });
  await queues.receive({ stream, group: 'refunds', maxEvents: 10, waitMs: 5000n, leaseMs: BigInt(HOUR_MS) });
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('previews a filter, gives it to a queue, and lists the scheduled events', async () => {
  const { page, errors } = await open(browser, new URL('/streams/default/orders', cluster.console).href);
  const fact = (name: string) => page.locator(`dt:text-is("${name}") + dd`).first();
  const dialog = page.getByRole('dialog');
  const field = dialog.getByRole('textbox', { name: 'Filter', exact: true });
  const save = dialog.getByRole('button', { name: 'Save' });
  expect(await fact('Idempotency window').textContent()).toBe('10 min');

  await page.goto(new URL('/streams/default/orders/events', cluster.console).href);
  await page.getByRole('button', { name: 'Preview filter…' }).click();
  await field.fill(FILTER);
  await dialog.getByText('The filter matches 2 of 5 recent events.').waitFor();
  await dialog.getByText('The filter cannot be evaluated on 1 event.').waitFor();
  await dialog.getByRole('cell', { name: `note: ${HOSTILE}` }).waitFor();
  expect(await page.locator('img[src="x"]').count()).toBe(0);
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'filter-preview');

  await page.goto(new URL('/groups/default/orders/refunds', cluster.console).href);
  const scheduled = page.getByRole('table').filter({ hasText: 'Delivery time' }).getByRole('link');
  await expect.poll(() => scheduled.allTextContents(), { timeout: 60_000 }).toEqual(['0/us/1', '0/us/0']);
  expect(await fact('Scheduled').textContent()).toBe('2');

  await page.getByRole('button', { name: 'Filter…' }).click();
  await field.fill('headers.type ==');
  await dialog.locator('textarea[aria-invalid="true"]').waitFor();
  expect(await save.isDisabled()).toBe(true);
  await screenshot(page, 'filter-invalid');
  await field.fill(FILTER);
  await save.click();
  await dialog.waitFor({ state: 'detached' });
  expect(await page.locator('pre', { hasText: 'headers.type' }).textContent()).toBe(FILTER);
  expect(await page.locator('img[src="x"]').count()).toBe(0);
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'queue-scheduled');

  await page.getByRole('button', { name: 'Filter…' }).click();
  expect(await field.inputValue()).toBe(FILTER);
  await field.clear();
  await save.click();
  await page.getByRole('heading', { name: 'Filter', exact: true }).waitFor({ state: 'detached' });

  await scheduled.first().click();
  await dialog.getByText('meridian-deliver-at').first().waitFor();
  expect(errors).toEqual([]);
});
