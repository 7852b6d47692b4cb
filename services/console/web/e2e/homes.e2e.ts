// Browser test of a home stream: create it, move its home, edit it, and fail over its region.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start()]);
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('creates a home stream, moves its home, and fails over its region', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  const dialog = page.getByRole('dialog');
  const submit = (name: string) => dialog.getByRole('button', { name, exact: true }).click();
  await page.getByRole('button', { name: 'Create stream…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('orders');
  await dialog.getByLabel('Home region').selectOption('us');
  await dialog.getByText(/^meridian stream create orders --partitions 4 --home us/).waitFor();
  await submit('Create');

  await page.getByRole('button', { name: 'Move home…' }).click();
  const streamPage = page.url().split('?')[0] ?? '';
  await dialog.getByLabel('New home region').selectOption('ap');
  await screenshot(page, 'move-home');
  await submit('Move');
  await page.getByRole('cell', { name: 'Ended by a planned move' }).waitFor();

  await page.getByRole('button', { name: 'Edit…' }).first().click();
  await dialog.getByLabel('Partitions').fill('5');
  await submit('Save');
  await dialog.waitFor({ state: 'detached' });

  cluster.kill('ap');
  await page.goto(`${cluster.console}/regions/ap?do=failover`);
  await dialog.getByText('Dry run: 1 home stream would move.').waitFor();
  await dialog.getByLabel('Type ap to confirm').fill('ap');
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'failover');
  await submit('Fail over');
  await dialog.getByText('Moved 1 home stream by force.').waitFor();

  await page.goto(streamPage);
  await page.getByRole('cell', { name: 'Ended by a forced move' }).waitFor();
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'home-stream');
  expect(errors).toEqual([]);
});
