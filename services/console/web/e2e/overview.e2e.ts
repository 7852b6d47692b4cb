// Browser tests against a three-region cluster: the layout of each page, a region failure, and draining a node.

import type { Browser } from 'playwright-core';
import { afterAll, afterEach, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, openInNewTab, screenshot } from './browser';
import { TestCluster } from './test-cluster';

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ nodes: 2 })]);
});

// An open page keeps polling, which slows down the later tests.
afterEach(() => Promise.all(browser.contexts().map((context) => context.close())));

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

const PAGES = [
  ['world', '/', 'Overview'],
  ['region', '/regions/us', 'Region us'],
  ['node', '/node', 'This node'],
  ['metrics', '/node?show=metrics', 'This node'],
  ['streams', '/streams', 'Streams'],
  ['missed', '/streams/gaps', 'Missed events'],
  ['access', '/access', 'My access'],
] as const;

for (const [name, path, title] of PAGES) {
  test(`${name}: is accessible and fits wide and narrow screens, in light and dark mode`, async () => {
    for (const [width, scheme] of [
      [1280, 'light'],
      [360, 'dark'],
    ] as const) {
      const { page, errors } = await open(browser, cluster.console + path, { width, scheme });
      await page.getByRole('heading', { name: title, level: 1 }).waitFor();
      await page.getByText('Loading…').first().waitFor({ state: 'detached' });
      await screenshot(page, `${name}-${width}-${scheme}`);
      // The accessibility check takes seconds, so it runs at only one width.
      if (width === 1280) expect(await a11yViolations(page)).toEqual([]);
      // Only tables scroll sideways.
      expect(
        await page.evaluate(() => document.documentElement.scrollWidth - window.innerWidth),
      ).toBeLessThanOrEqual(0);
      expect(errors).toEqual([]);
      await page.context().close();
    }
  });
}

test('drains and undrains a node, and opens the dialog by keyboard', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/regions/us`);
  await page
    .getByRole('button', { name: /^Drain us-/ })
    .first()
    .focus();
  await page.keyboard.press('Enter');
  const dialog = page.getByRole('dialog');
  await dialog.getByText(/^meridian node drain \d+ /).waitFor();
  await dialog.getByText(/^This request would be rejected/).waitFor();
  await dialog.getByText(/; add a node first$/).waitFor();
  expect(await dialog.getByRole('button', { name: 'Drain', exact: true }).isDisabled()).toBe(true);
  await screenshot(page, 'drain');
  await page.keyboard.press('Escape');
  await dialog.waitFor({ state: 'detached' });
  expect(new URL(page.url()).searchParams.has('do')).toBe(false);

  // With one replica per shard, the other node can take all shards.
  await page.getByRole('button', { name: 'Replication factor…' }).click();
  await dialog.getByLabel('Replicas per shard').fill('1');
  await dialog.getByRole('button', { name: 'Save', exact: true }).click();
  await dialog.waitFor({ state: 'detached' });
  await page
    .getByRole('button', { name: /^Drain us-/ })
    .last()
    .click();
  await dialog.getByRole('button', { name: 'Drain', exact: true }).click();
  await dialog.waitFor({ state: 'detached' });
  await page.getByText('draining', { exact: true }).waitFor();
  await page.getByRole('button', { name: /^Undrain us-/ }).click();
  await dialog.getByRole('button', { name: 'Undrain', exact: true }).click();
  await page.getByText('draining', { exact: true }).waitFor({ state: 'detached' });
  expect(errors).toEqual([]);
});

test('shows a failed region as unreachable in its card and its links, with the runbook entry', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/`);
  const card = page.getByRole('region', { name: 'Region ap' });
  await card.getByRole('strong').getByText('0 events', { exact: true }).waitFor();
  cluster.kill('ap');
  const killedAtMs = Date.now();
  await card.getByText('Unreachable', { exact: true }).waitFor();
  await page.getByRole('link', { name: /^us to ap: ap unreachable/ }).waitFor();
  await card.getByText('unknown').first().waitFor();
  console.info(`a region that died was seen after ${Date.now() - killedAtMs} ms`);
  await page.getByRole('link', { name: 'Region ap: unreachable' }).waitFor();
  await page.getByText(/^Statistics are incomplete: ap-1 and ap-2 in ap did not report/).waitFor();
  await screenshot(page, 'world-without-ap');
  expect(await a11yViolations(page)).toEqual([]);
  const runbook = await openInNewTab(page.getByRole('link', { name: 'Runbook: Region ap is unreachable' }));
  expect(await runbook.locator(':target').textContent()).toBe('MeridianRegionOutOfReach');
  await runbook.close();
  await page.getByRole('link', { name: /^us to ap/ }).click();
  const link = page.getByRole('dialog', { name: 'Replication from us to ap' });
  await link.getByRole('button', { name: '24 h' }).click();
  await link
    .getByRole('figure', { name: 'Replication lag in events, last 24 h' })
    .locator('canvas')
    .waitFor();
  await screenshot(page, 'link');
  await page.keyboard.press('Escape');
  await link.waitFor({ state: 'detached' });
  await card.getByText('Peak unmirrored, last 24 h').waitFor();
  expect(errors).toEqual([]);
});

test('forces the removal of the failed region after showing what may be lost', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/regions/ap`);
  await page.getByRole('button', { name: 'Remove region…' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Action').selectOption('force');
  await dialog.getByText(/^The loss cannot be counted/).waitFor();
  await dialog.getByText('region ap will lose all events that no other region has mirrored').waitFor();
  await dialog.getByLabel(/This cannot be undone/).fill('ap');
  await dialog.getByRole('button', { name: 'Remove permanently' }).click();
  await page.getByText(/^This region was removed/).waitFor();
  await page.getByRole('main').getByRole('link', { name: 'overview', exact: true }).click();
  await page.getByRole('region', { name: 'Region us' }).waitFor();
  expect(await page.getByRole('main').getByText('Unreachable', { exact: true }).count()).toBe(0);
  expect(errors).toEqual([]);
});
