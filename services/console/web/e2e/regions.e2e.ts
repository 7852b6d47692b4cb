// Browser test of growing a cluster: adding a region and adding shards.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ regions: ['us'] })]);
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('adds shards and a region, and shows what the join waits for', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/`);
  const dialog = page.getByRole('dialog');
  await page.getByRole('button', { name: 'Add shards…' }).click();
  await dialog.getByLabel('Shards for new streams').fill('20');
  await dialog.getByRole('button', { name: 'Add shards', exact: true }).click();
  await dialog.waitFor({ state: 'detached' });

  await page.getByRole('button', { name: 'Add region…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('eu');
  await dialog.getByLabel('Node IDs').fill('4, 5, 6');
  await dialog.getByText(/^meridian region add eu --founders 4,5,6/).waitFor();
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'add-region');
  await dialog.getByRole('button', { name: 'Add region', exact: true }).click();
  await page.getByText(/^Region eu is joining\. Waiting for .* these founders: 4, 5, 6/).waitFor();
  await page.getByText('eu is joining', { exact: true }).waitFor();
  await screenshot(page, 'joining');
  expect(errors).toEqual([]);
});
