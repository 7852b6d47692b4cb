// Browser tests of consumer groups and work queues: creation, lag, resets and deletion.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { publish } from './publish';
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

test('creates a group, shows its lag, previews and applies a reset, and deletes it', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams?do=create`);
  await page.getByLabel('Name', { exact: true }).fill('orders');
  await page.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'orders', level: 1 }).waitFor();
  await publish(page, 'ada', 'one');
  await publish(page, 'bob', 'two');

  await page.getByRole('link', { name: 'Groups', exact: true }).click();
  await page.getByText('This stream has no consumer groups.').waitFor();
  await page.getByRole('button', { name: 'Create group…' }).click();
  await page.getByLabel('Name', { exact: true }).fill('billing');
  await page
    .getByText('meridian group create orders billing --from start --scope region --endpoint http://')
    .waitFor();
  await page.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'billing', level: 2 }).waitFor();
  await page
    .getByRole('region', { name: 'Consumer groups' })
    .getByText(/^2 events, /)
    .waitFor();
  await screenshot(page, 'groups');
  expect(await a11yViolations(page)).toEqual([]);

  await page.getByRole('button', { name: 'Reset…' }).click();
  await page.getByLabel('From', { exact: true }).selectOption('end');
  await page.getByText('meridian group reset orders billing --to end --dry-run --endpoint').waitFor();
  await page.getByRole('button', { name: 'Preview reset' }).click();
  await page.getByText('2 events that billing has not processed will be skipped.').waitFor();
  expect(await a11yViolations(page)).toEqual([]);
  await page.getByRole('button', { name: 'Reset', exact: true }).click();
  await page.getByRole('button', { name: 'Done', exact: true }).click();
  await page
    .getByRole('region', { name: 'Consumer groups' })
    .getByText('up to date', { exact: true })
    .waitFor();

  await page.getByRole('button', { name: 'Delete group…' }).click();
  await page.getByLabel(/This cannot be undone/).fill('billing');
  await page.getByRole('button', { name: 'Delete', exact: true }).click();
  await page.getByText('This stream has no consumer groups.').waitFor();
  expect(errors).toEqual([]);
});

test('creates a queue with custom settings, updates it and deletes it', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams?do=create`);
  await page.getByLabel('Name', { exact: true }).fill('parcels');
  await page.getByLabel('Partitions', { exact: true }).fill('1');
  await page.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'parcels', level: 1 }).waitFor();
  await publish(page, 'ada', 'one');

  await page.getByRole('link', { name: 'Groups', exact: true }).click();
  await page.getByRole('button', { name: 'Create queue…' }).click();
  await page.getByLabel('Name', { exact: true }).fill('labels');
  await page.getByLabel('Maximum attempts', { exact: true }).fill('3');
  await page
    .getByText('meridian queue create parcels labels --from start --max-tries 3 --endpoint http://')
    .waitFor();
  expect(await a11yViolations(page)).toEqual([]);
  await page.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'labels', level: 2 }).waitFor();
  await page.getByText('up to 3, first retry after 1.0 s').waitFor();
  await page.getByText('parcels.labels.dead').waitFor();
  await page.getByText('work queue', { exact: true }).waitFor();
  await screenshot(page, 'queue');
  expect(await a11yViolations(page)).toEqual([]);

  await page.getByLabel('Event', { exact: true }).fill('0/us/0');
  await page.getByText('Waiting for a worker.').waitFor();
  await page.getByText('meridian queue why parcels labels 0/us/0 --endpoint http://').waitFor();

  await page.getByRole('button', { name: 'Settings…' }).click();
  await page.getByLabel('Lease duration', { exact: true }).fill('2m');
  await page.getByText('meridian queue update parcels labels --lease 2m --endpoint http://').waitFor();
  await page.getByRole('button', { name: 'Save', exact: true }).click();
  await page.getByText('2 min', { exact: true }).waitFor();

  await page.getByRole('button', { name: 'Retry dead letters…' }).click();
  await page.getByRole('button', { name: 'Retry', exact: true }).click();
  await page.getByText('No events were retried.').waitFor();
  await page.getByRole('button', { name: 'Done', exact: true }).click();

  await page.getByRole('button', { name: 'Delete queue…' }).click();
  await page.getByLabel(/This cannot be undone/).fill('labels');
  await page.getByRole('button', { name: 'Delete', exact: true }).click();
  await page.getByText('This stream has no consumer groups.').waitFor();
  expect(errors).toEqual([]);
});
