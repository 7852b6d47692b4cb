// Browser tests of billing, from enabling metering with one-second windows to a verified invoice. Each test builds on the previous one.

import { readFileSync } from 'node:fs';
import type { Browser, Locator, Page } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { FakeClock } from './clock';
import { TestCluster } from './test-cluster';

const CARD = `currency = "EUR"

[[period]]
from = 2020-01-01

[[period.price]]
meter = "ingress"
unit = "KiB"
free = 1
price = 0.05
`;
/** Contains markup, which the console must display as text. */
const DISPLAY_NAME = 'Acme <b>& Söhne</b>';
const EVENTS = Array.from({ length: 2000 }, (_, index) => `${(index * 2_654_435_761) % 2 ** 32}\n`).join('');
const POLL_OPTIONS = { timeout: 60_000 };
/** A clock in the middle of a day and a month, so that neither ends during the tests. */
const clock = new FakeClock('2026-06-15T12:00:00Z');

let browser: Browser;
let cluster: TestCluster;
let page: Page;
let errors: string[];

const button = (name: string) => page.getByRole('button', { name, exact: true });
const link = (name: string) => page.getByRole('link', { name, exact: true });
const dialog = () => page.getByRole('dialog');
const field = (label: string) => dialog().getByLabel(label, { exact: true });
const row = (text: string) => page.getByRole('row').filter({ hasText: text });
const definition = (name: string): Locator => page.locator(`dt:text-is("${name}") + dd`);
const tabs = () => page.getByRole('navigation', { name: 'Billing pages' }).getByRole('link');
const tab = (name: string) => tabs().filter({ hasText: name }).click();

async function confirm(word: string, verb: string): Promise<void> {
  await dialog().getByLabel('This cannot be undone').fill(word);
  await button(verb).click();
}

async function checkPage(name: string): Promise<void> {
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, `billing-${name}`);
}

async function logIn(key: string): Promise<void> {
  await page.getByLabel('API key').fill(key);
  await button('Log in').click();
}

async function logInAs(principal: string): Promise<void> {
  const key = /mk_\S+/.exec(cluster.run(['api-key', 'create', principal]))?.[0] ?? '';
  await button('Log out').click();
  await logIn(key);
}

beforeAll(async () => {
  [browser, cluster] = await Promise.all([
    launch(),
    TestCluster.start({ regions: ['us', 'eu'], secure: true, env: clock.env }),
  ]);
  ({ page, errors } = await open(browser, `${cluster.console}/billing`, { time: clock.now() }));
  await logIn(cluster.ownerKey());
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('enables metering, reports the line of a rate card error, and applies the corrected card', async () => {
  await button('Enable metering…').click();
  await field('Window').fill('1s');
  await confirm('meter', 'Enable');
  await page.getByText('Metering status').waitFor();

  await tab('Rate cards');
  await button('Create rate card…').click();
  await field('Name').fill('list');
  await field('Definition').fill(CARD.replace('ingress', 'joy'));
  await dialog().getByText('BAD_RATE_CARD').waitFor();
  await dialog().getByText('Line 7: meter = "joy"').waitFor();
  await checkPage('card-refused');
  const buffer = Buffer.from(CARD.replace('0.05', '0.04'));
  await field('Upload file').setInputFiles({ name: 'list.toml', mimeType: 'text/plain', buffer });
  await expect.poll(() => field('Definition').inputValue(), POLL_OPTIONS).toContain('0.04');
  await button('Apply').click();
  await button('Edit…').click();
  await field('Definition').fill(CARD);
  await button('Apply').click();
  await page.getByText('Version 2 (current)').waitFor();
  await page.getByLabel('Version').selectOption('1');
  await page.getByText('price = 0.04').waitFor();
});

test('creates an organisation and detects a concurrent update', async () => {
  for (const tenant of ['shop', 'lab']) cluster.run(['tenant', 'create', tenant]);
  await tab('Organisations');
  await button('Create organisation…').click();
  await field('Name').fill('acme');
  await field('Name on invoices').fill(DISPLAY_NAME);
  await field('Rate card').selectOption('list');
  await field('Tenants').fill('shop\nlab');
  await field('Tenant labels').fill('shop:team=web\nlab:team=data');
  await checkPage('new-organisation');
  await button('Create').click();
  await link('acme').click();
  await page.getByRole('heading', { name: DISPLAY_NAME }).waitFor();

  await button('Edit…').click();
  await field('Owners').fill('user:ada@example.com');
  // Wait until the dry run has accepted the edit.
  await button('Save').click({ trial: true });
  cluster.run(['organisation', 'update', 'acme', '--label', 'cost-centre=4711']);
  await button('Save').click();
  await dialog().getByText('VERSION_CONFLICT').waitFor();
  await button('Discard my changes and reload').click();
  await field('Owners').fill('user:ada@example.com');
  await button('Save').click();
  await definition('Owners').getByText('user:ada@example.com').waitFor();
  expect(await definition('Labels').textContent()).toBe('cost-centre=4711');
});

test('shows published events as usage and spend, at a shareable URL', async () => {
  for (const tenant of ['shop', 'lab']) {
    cluster.run(['stream', 'create', 'orders', '--tenant', tenant]);
    cluster.run(['publish', 'orders', '--tenant', tenant, '--file', '-', '--region', 'us'], EVENTS);
  }
  // All usage is recorded once both regions have sealed a window that started after the publish.
  const published = clock.now();
  await tab('Usage');
  await page.getByRole('checkbox', { name: 'region' }).click();
  await page.getByRole('heading', { name: 'By tenant, region' }).waitFor();
  const sealed = async () =>
    Date.parse(
      (await page
        .getByText(/^Usage is final up to/)
        .locator('time')
        .getAttribute('title')) ?? '',
    );
  await expect.poll(sealed, POLL_OPTIONS).toBeGreaterThan(published + 1000);
  await page.reload();
  await row('shop').filter({ hasText: 'eu' }).getByText(/KiB$/).waitFor();
  await page.getByText('Ingress per day in').waitFor();
  await checkPage('usage');

  await tab('Spend');
  await page.getByLabel('Group by').selectOption('label:team');
  await row('web')
    .getByText(/[1-9].* EUR/)
    .waitFor();
  await page.getByText('available after 1 day of metering this month').waitFor();
  const total = await definition('Total').textContent();
  expect(cluster.run(['cost'])).toContain(total?.replace(' EUR', ''));
  await checkPage('spend');
});

test('a quota is set, reached, changed and deleted', async () => {
  await tab('Quotas');
  await button('Create quota…').click();
  await field('Tenant or principal').fill('shop');
  await field('Streams').fill('1');
  await field('Egress').fill('10MiB');
  await button('Save').click();
  await row('streams').getByText('100%').waitFor();
  expect(() => cluster.run(['stream', 'create', 'more', '--tenant', 'shop'])).toThrow(/quota/i);
  await checkPage('quotas');
  await button('Edit quota for shop').first().click();
  await field('Streams').fill('4');
  await button('Save').click();
  await row('streams').getByText('25%').waitFor();
  await button('Delete quota for shop').first().click();
  await button('Delete').click();
  await page.getByText('No quotas apply to the tenants or principals that you can view.').waitFor();
});

test('seals, downloads, replays, traces and credits an invoice', async () => {
  await tab('Invoices');
  await link('Draft for acme').click();
  await page.getByText('Draft: updated as usage accrues').waitFor();
  const total = await definition('Total').textContent();
  await button('Seal…').click();
  await dialog().getByText('MONTH_OPEN').waitFor();
  await dialog().getByRole('checkbox').check();
  await confirm(await field('Month').inputValue(), 'Seal');
  await link('INV-000001').click();
  await page.waitForURL('**/invoices/INV-000001');
  await page.getByText('Sealed early').waitFor();
  expect(await definition('Total').textContent()).toBe(total);

  for (const [format, part] of Object.entries({
    PDF: '%PDF-',
    CSV: 'ingress',
    FOCUS: 'BilledCost',
    HTML: '&lt;b&gt;',
  })) {
    const [file] = await Promise.all([
      page.waitForEvent('download'),
      button(`Download as ${format}`).click(),
    ]);
    expect(file.suggestedFilename()).toContain('INV-000001');
    expect(readFileSync(await file.path(), 'latin1')).toContain(part);
  }
  await button('Replay').click();
  await page.getByText('Verified: the invoice recomputed from').waitFor();
  await checkPage('invoice');
  await button('Usage frames for line 1').click();
  await dialog().getByText('This matches the invoice line').waitFor();
  await dialog()
    .getByText(/partition \d+/)
    .first()
    .waitFor();
  await page.keyboard.press('Escape');

  await button('Create credit note…').click();
  await field('Amount').fill('0.10');
  await field('Reason').fill('Goodwill');
  await confirm('INV-000001', 'Issue credit note');
  await page.getByRole('heading', { name: 'Credit note CN-000001' }).waitFor();
  expect(await definition('Total').textContent()).toBe('-0.10 EUR');
  await tab('Invoices');
  await row('CN-000001').waitFor();

  await tab('Reconciliation');
  await page.getByText(/^(No differences|\d+ differences?, no action needed)$/).waitFor();
  await row('Received vs written').first().waitFor();
  await checkPage('reconciliation');
});

test('an organisation owner can only read invoices and manage budgets', async () => {
  await logInAs('user:ada@example.com');
  await page.getByText('This page is available only to principals with the billing role').waitFor();
  await tab('Budgets');
  expect(await tabs().allTextContents()).not.toContain('Reconciliation');
  await button('Create budget…').click();
  await field('Name').fill('web');
  await field('Amount').fill('0.01');
  await field('Tenant labels').fill('team=web');
  await button('Create').click();
  await row('acme/web').getByText('100% threshold reached').waitFor();
  await checkPage('budgets');
  await button('Edit budget acme/web').click();
  await field('Amount').fill('9007199254740993.01');
  await button('Save').click();
  await row('9,007,199,254,740,993.01 EUR').getByText('within budget').waitFor();
  await button('Delete budget acme/web').click();
  await button('Delete').click();
  await page.getByText('No budgets yet.').waitFor();

  await tab('Invoices');
  await link('INV-000001').click();
  await definition('Total after credits').waitFor();
  expect(await button('Create credit note…').count()).toBe(0);
  await link('list, version 2').click();
  await page.getByText('price = 0.05').waitFor();
  expect(await button('Edit…').count()).toBe(0);
});

test('a tenant viewer sees only the usage of that tenant, without prices', async () => {
  cluster.run(['grant', 'create', 'user:bob@example.com', 'viewer', 'lab/*']);
  await logInAs('user:bob@example.com');
  await page.getByText('This page is available only to organisation owners').waitFor();
  expect(await tabs().allTextContents()).toEqual(['Usage', 'Quotas']);
  await tab('Usage');
  await row('lab').waitFor();
  expect(await row('shop').count()).toBe(0);
  await page.setViewportSize({ width: 360, height: 800 });
  expect(await page.evaluate(() => document.documentElement.scrollWidth)).toBeLessThanOrEqual(360);
  // The next test shares this page, and needs the sidebar.
  await page.setViewportSize({ width: 1280, height: 900 });
});

test('the billing role deletes an organisation and its rate card, and the invoices remain', async () => {
  cluster.run(['grant', 'create', 'user:cy@example.com', 'billing', 'cluster']);
  await logInAs('user:cy@example.com');
  await tab('Organisations');
  await link('acme').click();
  await button('Delete…').click();
  await dialog().getByRole('checkbox').check();
  await confirm('acme', 'Delete permanently');
  await page.getByText('No organisations yet.').waitFor();
  await tab('Rate cards');
  await link('list').click();
  await button('Delete…').click();
  await confirm('list', 'Delete permanently');
  await page.getByText('No rate cards yet.').waitFor();
  await tab('Invoices');
  await link('INV-000001').waitFor();
  expect(errors).toEqual([]);
});
