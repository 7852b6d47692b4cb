// Browser tests of ordered streams, Kafka defaults and home streams. The last test kills a region.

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

test('creates an ordered stream, moves its home, and makes new Kafka topics ordered', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  const dialog = page.getByRole('dialog');
  const submit = (name: string) => dialog.getByRole('button', { name, exact: true }).click();
  await page.getByRole('button', { name: 'Create stream…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('ledger');
  await dialog.getByLabel('Kind').selectOption('ordered');
  await dialog.getByLabel('Home region').selectOption('us');
  await dialog.getByText(/^meridian stream create ledger --partitions 4 --order global --home us/).waitFor();
  await submit('Create');

  await page.getByText('Voters', { exact: true }).waitFor();
  await page.getByRole('button', { name: 'Move home…' }).click();
  await dialog.getByLabel('New home region').selectOption('eu');
  expect(await dialog.getByRole('checkbox').count()).toBe(0);
  await submit('Move');
  await page.locator('dt:text-is("Home region") + dd:text-is("eu")').waitFor();

  await page.goto(`${cluster.console}/access/tenants`);
  await page.getByTitle('Change the Kafka defaults of default').click();
  await dialog.getByLabel('New topics').selectOption('ordered');
  expect(await a11yViolations(page)).toEqual([]);
  await submit('Save');
  await page.getByRole('link', { name: 'ordered topics, regional groups' }).waitFor();
  expect(errors).toEqual([]);
});

test('creates a home stream, moves its home, and fails over its region', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  const dialog = page.getByRole('dialog');
  const submit = (name: string) => dialog.getByRole('button', { name, exact: true }).click();
  await page.getByRole('button', { name: 'Create stream…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('orders');
  await dialog.getByLabel('Kind').selectOption('home');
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

  for (const [verb, state] of [
    ['Turn on', 'on'],
    ['Turn off', 'off'],
  ] as const) {
    await page.getByRole('button', { name: 'Automatic failover…' }).click();
    await submit(verb);
    await page.locator(`dt:text-is("Automatic failover") + dd:text-is("${state}")`).waitFor();
  }

  cluster.kill('ap');
  await page.getByText('This stream cannot be written').waitFor();
  await page.goto(`${cluster.console}/regions/ap?do=failover`);
  await dialog.getByText('Dry run: 1 stream would move.').waitFor();
  await dialog.getByLabel('Type ap to confirm').fill('ap');
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'failover');
  await submit('Fail over');
  await dialog.getByText('Moved 1 stream by force.').waitFor();

  await page.goto(`${cluster.console}/regions/us?do=failback`);
  await dialog.getByText('No home, group or queue has to return to us.').waitFor();

  await page.goto(streamPage);
  await page.getByRole('cell', { name: 'Ended by a forced move' }).waitFor();
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'home-stream');
  expect(errors).toEqual([]);
});
