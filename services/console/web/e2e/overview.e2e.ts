// The world in a browser, against a live one of three regions: each page at a glance, a region that dies, a node that is drained.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { barriers, launch, open, picture } from './browser';
import { LiveWorld } from './live-world';

let browser: Browser;
let world: LiveWorld;

beforeAll(async () => {
  [browser, world] = await Promise.all([launch(), LiveWorld.start({ nodes: 2 })]);
});

afterAll(async () => {
  await browser?.close();
  await world?.end();
});

const PAGES = [
  ['world', '/', 'Overview'],
  ['region', '/regions/us', 'Region us'],
  ['node', '/node', 'This node'],
  ['metrics', '/node?show=metrics', 'This node'],
  ['streams', '/streams', 'Streams'],
  ['missed', '/streams/gaps', 'Missed events'],
  ['access', '/access', 'Access'],
] as const;

for (const [name, path, title] of PAGES) {
  test(`${name}: wide and narrow, light and dark, nobody is kept out`, async () => {
    for (const [width, scheme] of [
      [1280, 'light'],
      [360, 'dark'],
    ] as const) {
      const { page, errors } = await open(browser, world.console + path, { width, scheme });
      await page.getByRole('heading', { name: title, level: 1 }).waitFor();
      await page.getByText('Loading…').first().waitFor({ state: 'detached' });
      await picture(page, `${name}-${width}-${scheme}`);
      // It looks at every element, for seconds.
      if (width === 1280) expect(await barriers(page)).toEqual([]);
      // Only tables scroll sideways.
      expect(
        await page.evaluate(() => document.documentElement.scrollWidth - window.innerWidth),
      ).toBeLessThanOrEqual(0);
      expect(errors).toEqual([]);
      await page.context().close();
    }
  });
}

test('a node is drained and taken back, by keyboard', async () => {
  const { page, errors } = await open(browser, `${world.console}/regions/us`);
  await page
    .getByRole('button', { name: /^Drain us-/ })
    .first()
    .focus();
  await page.keyboard.press('Enter');
  const dialog = page.getByRole('dialog');
  await dialog.getByText(/^meridian node drain \d+ /).waitFor();
  await dialog.getByText(/^This request will be rejected/).waitFor();
  await picture(page, 'drain');
  await page.keyboard.press('Escape');
  await dialog.waitFor({ state: 'detached' });
  expect(new URL(page.url()).searchParams.has('do')).toBe(false);

  // With one replica a shard the other node has room for all.
  await page.getByRole('button', { name: 'Replication factor…' }).click();
  await dialog.getByLabel('Replicas per shard').fill('1');
  await dialog.getByRole('button', { name: 'Save', exact: true }).click();
  await dialog.waitFor({ state: 'detached' });
  await page
    .getByRole('button', { name: /^Drain us-/ })
    .last()
    .click();
  await dialog.getByText(/^This request will be rejected/).waitFor({ state: 'detached' });
  await dialog.getByRole('button', { name: 'Drain', exact: true }).click();
  await dialog.waitFor({ state: 'detached' });
  await page.getByText('draining').waitFor();
  await page.getByRole('button', { name: /^Undrain us-/ }).click();
  await dialog.getByRole('button', { name: 'Undrain', exact: true }).click();
  await page.getByText('draining').waitFor({ state: 'detached' });
  expect(errors).toEqual([]);
});

test('a region that dies is seen in its card and among the copies', async () => {
  const { page, errors } = await open(browser, `${world.console}/`);
  const card = page.getByRole('region', { name: 'Region ap' });
  await card.getByText('0 events', { exact: true }).waitFor();
  world.kill('ap');
  const at = Date.now();
  await card.getByText('Unreachable', { exact: true }).waitFor();
  await page.getByRole('link', { name: /^us to ap: not reporting/ }).waitFor();
  await card.getByText('unknown').first().waitFor();
  console.info(`a region that died was seen after ${Date.now() - at} ms`);
  await picture(page, 'world-without-ap');
  await page.getByRole('link', { name: /^us to ap/ }).click();
  await page.getByRole('dialog', { name: 'Replication from us to ap' }).locator('canvas').first().waitFor();
  await picture(page, 'link');
  expect(errors).toEqual([]);
});
