// Browser tests of node operations: replacing, draining and removing a node, moving a replica, and restoring a region that lost most of its
// disks. Each dialog must describe the effect beforehand.

import type { Browser, Page } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

/** The shards in each region: 16 of its own and 16 mirrors. */
const SHARD_COUNT = 32;

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ regions: ['us', 'eu'], nodes: 3 })]);
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

/** Confirms the open dialog with the button `verb`, and waits until the dialog closes. */
async function confirm(page: Page, verb: string, typed?: string): Promise<void> {
  const dialog = page.getByRole('dialog');
  const button = dialog.getByRole('button', { name: verb });
  if (typed !== undefined) {
    await dialog.getByText('Checking…').waitFor({ state: 'detached' });
    expect(await button.isDisabled()).toBe(true);
    await dialog.getByLabel(/This cannot be undone/).fill(typed);
  }
  await button.click();
  await dialog.waitFor({ state: 'detached' }).catch(async () => {
    throw new Error(`it is not done: ${await dialog.textContent()}`);
  });
}

test('a dead node is replaced, a replica moves, a node is drained and removed', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/regions/us?shards=all`);
  const dialog = page.getByRole('dialog');
  const { id, disk, peer, client } = await cluster.prepareNode('us');
  // A new cluster's replica sets grow one node at a time. A shard with only two replicas would lose its majority in the kill.
  await page
    .getByRole('row', { name: /^(us|eu)\/\d+ (?=.*us-1)(?=.*us-2)(?=.*us-3)/ })
    .filter({ hasNotText: /joining|reconfiguring/ })
    .nth(SHARD_COUNT - 1)
    .waitFor();
  expect(await page.getByRole('button', { name: /^Move a replica/ }).count()).toBe(0);
  cluster.kill('us', 1);
  await page.getByText(/shards: replica down$/).waitFor();
  await page.getByRole('button', { name: 'Replace us-3' }).click();
  await dialog.getByLabel('Disk UUID').fill(disk);
  await dialog.getByLabel('Peer address').fill(peer);
  await dialog.getByLabel('Client address').fill(client);
  expect(await dialog.getByLabel('New node ID').inputValue()).toBe(String(id));
  await screenshot(page, 'replace');
  await confirm(page, 'Replace permanently', 'us-3');
  await page.getByRole('button', { name: `Drain node ${id}` }).waitFor();
  await page.getByRole('link', { name: 'us-3' }).waitFor({ state: 'detached' });

  // A replica can move only if there are more nodes than replicas.
  await page.getByRole('button', { name: 'Replication factor…' }).click();
  await dialog.getByLabel('Replicas per shard').fill('1');
  await confirm(page, 'Save');
  const shard = page.getByRole('row', { name: /^us\/0 / });
  // Replicas are dropped one at a time. The Leader column also reads "none", during the election that follows each drop.
  const followers = shard.getByRole('cell').nth(2);
  await followers.getByText('none', { exact: true }).waitFor();
  await shard.getByText('reconfiguring').waitFor({ state: 'detached' });
  await shard.getByRole('button').click();
  const target = (await dialog.getByLabel('To').locator('option').first().textContent()) ?? '';
  await dialog.getByText(new RegExp(`^${target} copies shard us/0`, 'i')).waitFor();
  await confirm(page, 'Move');
  await shard.getByText(target).waitFor();

  await page.getByRole('button', { name: 'Drain us-2' }).click();
  await confirm(page, 'Drain');
  await page.getByRole('button', { name: 'Remove us-2' }).click();
  await dialog.getByText('will leave the cluster, and cannot return').waitFor();
  await confirm(page, 'Remove permanently', 'us-2');
  await page.getByRole('link', { name: 'us-2' }).waitFor({ state: 'detached' });
  expect(errors).toEqual([]);
});

test('restores a region that lost most of its disks', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/regions/eu`);
  cluster.kill('eu', 2);
  await page.getByRole('button', { name: 'Replace eu-3' }).waitFor();
  await page.getByRole('button', { name: 'Replace eu-2' }).waitFor();
  await page.getByRole('button', { name: 'Restore…' }).click();
  await page.getByText('The region will resume with eu-1.').waitFor();
  await screenshot(page, 'restore');
  await confirm(page, 'Restore', 'eu');
  // The restore starts the region's next incarnation.
  await page.getByText('Incarnation 2, after 1 restore').waitFor();
  await page.getByRole('link', { name: 'eu-3' }).waitFor({ state: 'detached' });
  expect(errors).toEqual([]);
});
