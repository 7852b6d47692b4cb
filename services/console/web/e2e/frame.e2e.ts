// Browser tests of the frame: the global search, the tenant switcher, the breadcrumbs, the drawer and the manual.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, openInNewTab, screenshot } from './browser';
import { TestCluster } from './test-cluster';

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ regions: ['us'] })]);
  cluster.run(['tenant', 'create', 'shop']);
  cluster.run(['stream', 'create', 'baskets', '--tenant', 'shop']);
  for (const stream of ['back-orders', 'orders']) cluster.run(['stream', 'create', stream]);
  cluster.run(['group', 'create', 'orders', 'shipping']);
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('the search opens streams, groups, nodes and pages by keyboard', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  await page.getByRole('link', { name: 'back-orders' }).waitFor();
  const search = async (text: string) => {
    await page.keyboard.press('Control+k');
    await page.getByRole('combobox', { name: 'Search' }).fill(text);
    await page.getByText(/results? in tenant default/).waitFor();
  };
  const openSelected = async (heading: string) => {
    await page.keyboard.press('Enter');
    await page.getByRole('heading', { name: heading, exact: true }).waitFor();
  };

  await search('orders');
  await screenshot(page, 'search');
  expect(await a11yViolations(page)).toEqual([]);
  await openSelected('orders');
  await search('orders');
  await page.keyboard.press('ArrowDown');
  await openSelected('back-orders');
  await search('shipp');
  await openSelected('shipping');
  await search('us');
  await openSelected('Region us');
  await search('us-1');
  await openSelected('us-1');
  await search('tenants');
  await openSelected('Tenants');

  await search('baskets');
  await page.getByText('No results').waitFor();
  await page.keyboard.press('Escape');
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  expect(errors).toEqual([]);
});

test('the tenant switcher follows the URL, and the pages follow the switcher', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams/shop/baskets/groups`);
  const switcher = page.getByLabel('Current tenant');
  const sidebar = page.getByRole('navigation', { name: 'Main navigation' });
  const crumbs = page.getByRole('navigation', { name: 'Breadcrumbs' }).getByRole('listitem');
  await page.getByRole('heading', { name: 'baskets' }).waitFor();
  expect(await switcher.inputValue()).toBe('shop');
  expect(await crumbs.allTextContents()).toEqual(['shop', 'Streams', 'baskets', 'Groups']);

  await switcher.selectOption('default');
  await page.getByRole('link', { name: 'back-orders' }).waitFor();
  await page.goBack();
  await page.getByRole('heading', { name: 'baskets' }).waitFor();

  // A page without a tenant keeps the selection.
  await sidebar.getByRole('link', { name: 'This node' }).click();
  await page.getByRole('heading', { name: 'This node' }).waitFor();
  expect(await switcher.inputValue()).toBe('shop');
  await switcher.selectOption('default');
  await sidebar.getByRole('link', { name: 'Streams', exact: true }).click();
  await page.getByRole('link', { name: 'back-orders' }).waitFor();
  expect(page.url()).toContain('tenant=default');
  expect(errors).toEqual([]);
});

test('a narrow screen has a drawer, which closes after navigation', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`, { width: 360, scheme: 'dark' });
  const drawer = page.getByRole('dialog', { name: 'Menu' });
  await page.getByRole('link', { name: 'back-orders' }).waitFor();
  expect(await page.getByRole('navigation', { name: 'Main navigation' }).count()).toBe(0);
  await page.getByRole('button', { name: 'Menu' }).click();
  await drawer.getByTitle('us: healthy').waitFor();
  await screenshot(page, 'drawer');
  expect(await a11yViolations(page)).toEqual([]);
  await drawer.getByRole('link', { name: 'us', exact: true }).click();
  await page.getByRole('heading', { name: 'Region us' }).waitFor();
  expect(await drawer.count()).toBe(0);
  expect(errors).toEqual([]);
});

test("the manual opens from the sidebar, has a search, and resolves an alert's runbook_url", async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  const origins = new Set<string>();
  page.context().on('request', (request) => origins.add(new URL(request.url()).origin));
  const manual = await openInNewTab(page.getByRole('link', { name: 'Manual' }));
  await manual.getByRole('button', { name: 'Toggle Searchbar' }).click();
  await manual.getByRole('searchbox').pressSequentially('MeridianWouldLose');
  await manual.getByRole('link', { name: /Runbook » MeridianWouldLose$/ }).click();
  await manual.waitForURL(/\/docs\/operate\/runbook\.html.*#meridianwouldlose$/);

  await manual.goto(`${cluster.console}/docs/operate/runbook.md#meridianregionoutofreach`);
  expect(await manual.locator(':target').textContent()).toBe('MeridianRegionOutOfReach');
  await screenshot(manual, 'manual');
  expect([...origins]).toEqual([new URL(cluster.console).origin]);
  expect(errors).toEqual([]);
});
