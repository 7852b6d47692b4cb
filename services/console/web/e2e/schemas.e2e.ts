// Browser test of a stream's contract, schema history, clients and decoded events.

import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

const directory = mkdtempSync(join(tmpdir(), 'meridian-schemas-'));
let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ regions: ['us'] })]);
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
  rmSync(directory, { recursive: true, force: true });
});

function registerOrder(...fields: object[]): void {
  const file = join(directory, 'order.avsc');
  writeFileSync(file, JSON.stringify({ type: 'record', name: 'Order', fields }));
  cluster.run(['schema', 'register', 'orders-value', file]);
}

test('edits a contract, and shows violations, schema changes and decoded events', async () => {
  cluster.run(['stream', 'create', 'orders']);
  registerOrder({ name: 'id', type: 'long' });
  registerOrder({ name: 'id', type: 'long' }, { name: 'note', type: 'string', default: '' });

  const { page, errors } = await open(browser, `${cluster.console}/streams/default/orders`);
  const dialog = page.getByRole('dialog');
  const description = '<img src=x> Paid orders';
  await page.getByRole('button', { name: 'Edit contract…' }).click();
  await dialog.getByLabel('Owner').fill('checkout');
  await dialog.getByLabel('Description').fill(description);
  await dialog.getByLabel('Value enforcement').selectOption({ label: 'Payload is valid' });
  await dialog.getByLabel('Report only').check();
  await dialog.getByText('--value-enforcement=payload --report-only=true').waitFor();
  await screenshot(page, 'contract-dialog');
  expect(await a11yViolations(page)).toEqual([]);
  await dialog.getByRole('button', { name: 'Save' }).click();
  await page.getByText('Payload is valid (report only)').waitFor();
  await page.getByText(description, { exact: true }).waitFor();
  expect(cluster.run(['schema', 'contract', 'orders'])).toContain('checkout');

  cluster.run(['publish', 'orders', '--subject', 'orders-value'], '{"id":9007199254740993,"note":"gift"}\n');
  cluster.run(['publish', 'orders', '--text'], 'no schema\n');
  await page.getByRole('region', { name: 'Publishers and consumers' }).getByText('1 event').waitFor();
  await screenshot(page, 'contract');
  expect(await a11yViolations(page)).toEqual([]);

  await page.getByRole('link', { name: 'orders-value' }).click();
  await page.getByRole('heading', { name: 'Changes from version 1 to version 2' }).waitFor();
  expect(await page.locator('ins').textContent()).toContain('"name": "note"');
  await screenshot(page, 'schemas');
  expect(await a11yViolations(page)).toEqual([]);
  await page.getByRole('link', { name: 'Version 1' }).click();
  await page.getByRole('region', { name: 'Schema', exact: true }).getByText('"name": "Order"').waitFor();
  await page.getByLabel('Schemas of').selectOption('key');
  await page.getByText('This subject has no schemas').waitFor();

  await page.goto(`${cluster.console}/streams/default/orders/events?from=start`);
  const row = page.getByRole('row').filter({ hasText: '{"id":9007199254740993,"note":"gift"}' });
  await row.getByRole('button', { name: /^Open event/ }).click();
  await dialog.getByText('Avro, schema ID 2').waitFor();
  await dialog.getByText('9007199254740993', { exact: true }).waitFor();
  await screenshot(page, 'decoded-event');
  await dialog.getByRole('button', { name: 'Hex' }).click();
  await dialog.getByText('00 00 00 00 02').waitFor();

  await page.goto(`${cluster.console}/streams`);
  const download = page.waitForEvent('download');
  await page.getByRole('button', { name: 'Download AsyncAPI' }).click();
  expect(readFileSync(await (await download).path(), 'utf8')).toContain(description);
  expect(errors).toEqual([]);
});
