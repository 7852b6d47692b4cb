// Browser tests of zones and of the controls for automatic balancing.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, onTestFinished, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

let browser: Browser;

beforeAll(async () => {
  browser = await launch();
});

afterAll(async () => {
  await browser?.close();
});

async function startCluster(regions: string[], zones: string[]): Promise<TestCluster> {
  const cluster = await TestCluster.start({ regions, nodes: 3, zones });
  onTestFinished(() => cluster.stop());
  return cluster;
}

test("shows another region's zones, and pauses and resumes its balancing", async () => {
  const cluster = await startCluster(['us', 'eu'], ['az1', 'az2', 'az3']);
  const isPaused = (region: string) =>
    JSON.parse(cluster.run(['balance', 'status', '--region', region, '--json']))[0].state === 'paused';
  const { page, errors } = await open(browser, `${cluster.console}/regions/eu`);
  await page.getByText('survives the loss of a zone').waitFor();
  await page.getByRole('row', { name: /^eu-2 .*az2/ }).waitFor();

  await page.getByRole('button', { name: 'Pause balancing…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Pause' }).click();
  await page.getByText('paused', { exact: true }).waitFor();
  expect(['us', 'eu'].filter(isPaused)).toEqual(['eu']);
  await screenshot(page, 'zones');
  expect(await a11yViolations(page)).toEqual([]);

  await page.getByRole('button', { name: 'Resume balancing…' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Resume' }).click();
  await page.getByRole('button', { name: 'Pause balancing…' }).waitFor();
  expect(isPaused('eu')).toBe(false);
  expect(errors).toEqual([]);
});

test('says why a region with two zones does not survive the loss of one', async () => {
  const cluster = await startCluster(['us'], ['az1', 'az2']);
  const { page, errors } = await open(browser, cluster.console);
  const card = page.getByRole('region', { name: 'Region us' });
  await card.getByText('does not survive the loss of a zone').waitFor();
  await screenshot(page, 'zones-overview');
  await card.getByRole('link', { name: 'us', exact: true }).click();
  await page.getByText(/zone az1\b.*shards|shards.*zone az1\b/i).waitFor();
  await screenshot(page, 'zones-at-risk');
  expect(errors).toEqual([]);
});
