// Browser tests of consumer groups and work queues in two regions: the list, a group's page and dead letters.

import { createClient } from '@connectrpc/connect';
import { createGrpcWebTransport } from '@connectrpc/connect-web';
import type { Browser, Page } from 'playwright-core';
import { afterAll, afterEach, beforeAll, expect, test } from 'vitest';
import { GroupService } from '../src/gen/meridian/v1/groups_pb';
import { a11yViolations, launch, open, screenshot } from './browser';
import { publish } from './publish';
import { TestCluster } from './test-cluster';

const HOSTILE = '<img src=x onerror=alert(1)>';
const POLL = { timeout: 60_000, interval: 250 };
/** More than one page of the list. */
const IDLE_GROUPS = 105;

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ regions: ['us', 'eu'] })]);
  const run = (region: string, command: string, input = '', script?: string) =>
    cluster.run(
      [...command.split(' '), '--region', region, ...(script ? ['--', 'sh', '-c', script] : [])],
      input,
    );
  const orders = (count: number) =>
    Array.from({ length: count }, (_, index) => `{"order":${index}}\n`).join('');
  run('us', 'tenant create shop');
  for (const [stream, partitions, count] of [
    ['sales', 3, 500],
    ['jobs', 1, 3],
  ]) {
    run('us', `stream create ${stream} --partitions ${partitions}`);
    run('us', `publish ${stream} --file - --key-field order`, orders(Number(count)));
  }
  // Both regions have a group `reports`. Only the one in eu is behind.
  run('us', 'consume sales --group reports --until-caught-up');
  run('eu', 'consume sales --group reports --limit 20');
  run('us', 'group create sales shipping --from end');
  run('us', 'publish sales --file - --key-field order', orders(40));
  for (const region of ['us', 'eu']) {
    run(region, 'queue work jobs mails --limit 3', '', `echo "${HOSTILE} in ${region}: $(cat)" >&2; exit 65`);
  }

  const groups = createClient(GroupService, createGrpcWebTransport({ baseUrl: cluster.console }));
  // A member that keeps its session, but commits nothing.
  await groups.heartbeat({
    stream: { stream: 'sales' },
    group: 'shipping',
    member: 'm1',
    instance: HOSTILE,
    sessionTimeoutMs: 1_800_000n,
  });
  run('us', 'stream create idle --partitions 1 --tenant shop');
  const stream = { tenant: 'shop', stream: 'idle' };
  await Promise.all(
    Array.from({ length: IDLE_GROUPS }, (_, index) =>
      groups.createGroup({ stream, group: `g${100 + index}` }),
    ),
  );
});

// Open pages would keep polling.
afterEach(() => Promise.all(browser.contexts().map((context) => context.close())));

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

const table = (page: Page, name = 'Groups and queues') => page.getByRole('region', { name, exact: true });
const rows = (page: Page, name?: string) => table(page, name).locator('tbody tr:not(.gap)');
const figure = (page: Page, name: string) => page.locator(`dt:text-is("${name}") + dd`).first();

/** Waits until a table has exactly these rows. Cells are separated by one space. */
async function expectRows(page: Page, patterns: RegExp[], name?: string) {
  const texts = async () =>
    (await rows(page, name).allInnerTexts()).map((text) => text.replace(/\s+/g, ' ').trim());
  await expect.poll(texts, POLL).toEqual(patterns.map((pattern) => expect.stringMatching(pattern)));
}

/** Checks accessibility, and saves screenshots in both themes and at three widths. */
async function review(page: Page, name: string) {
  for (const [width, colorScheme] of [
    [1680, 'dark'],
    [390, 'light'],
    [1280, 'light'],
  ] as const) {
    await page.setViewportSize({ width, height: 900 });
    await page.emulateMedia({ colorScheme });
    await expect
      .poll(() => page.evaluate(() => document.documentElement.scrollWidth), POLL)
      .toBeLessThanOrEqual(width);
    if (width > 390) expect(await a11yViolations(page)).toEqual([]);
    await screenshot(page, `${name}-${width}`);
  }
}

async function openFromSidebar(page: Page) {
  await page
    .getByRole('navigation', { name: 'Main navigation' })
    .getByRole('link', { name: 'Groups and queues' })
    .click();
}

test('finds the consumer that is furthest behind, in another region, in two clicks', async () => {
  const { page, errors } = await open(browser, cluster.console);
  await openFromSidebar(page);
  await expectRows(page, [
    /^reports sales eu Stalled: no members 0 520 /,
    /^reports sales us Stalled: no members 0 40 /,
    /^shipping sales us .* 1 40 /,
    /^mails jobs eu Empty 0 0 .* 3$/,
    /^mails jobs us Empty 0 0 .* 3$/,
  ]);
  await review(page, 'groups');
  await rows(page).first().getByRole('link', { name: 'reports' }).click();
  await page.getByText('Events are waiting, but the group has no members.').waitFor();
  await page.getByRole('figure', { name: 'Lag in events, last 1 h' }).locator('canvas').waitFor();
  // Neither the figures nor the actions may be those of the group of the same name in us.
  await page.getByText('open the console of a node in eu').waitFor();
  expect(await figure(page, 'Lag').textContent()).toBe('520 events');
  expect(await page.getByRole('button', { name: 'Reset…' }).count()).toBe(0);
  await expectRows(page, [/^0 unassigned \d+ \d+ /, /^1 /, /^2 /], 'Partitions');
  const committed = await rows(page, 'Partitions').locator('td:nth-child(3)').allTextContents();
  expect(committed.reduce((sum, text) => sum + Number(text), 0)).toBe(20);
  await page.getByRole('button', { name: '15 min' }).click();
  await page.getByRole('figure', { name: 'Lag in events, last 15 min' }).waitFor();
  await review(page, 'group-remote');
  expect(errors).toEqual([]);
});

test('filters, sorts, pages and searches on the node', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/groups?health=empty`);
  await expectRows(page, [/^mails jobs eu/, /^mails jobs us/]);
  await page.getByLabel('Region', { exact: true }).selectOption('eu');
  await page.getByRole('button', { name: 'Stalled 1' }).click();
  await expectRows(page, [/^reports sales eu/]);
  await page.getByLabel('Kind').selectOption('queue');
  await page.getByRole('button', { name: 'Clear filters' }).click();
  await page.getByLabel('Search groups').fill('REP');
  await table(page).getByRole('button', { name: 'Lag', exact: true }).click();
  await expectRows(page, [/^reports sales us/, /^reports sales eu/]);

  await page.keyboard.press('Control+k');
  await page.getByRole('combobox', { name: 'Search' }).fill('mail');
  await page.getByRole('option', { name: 'Queue on jobs in eu' }).click();
  await expectRows(page, [/ in eu: /, / in eu: /, / in eu: /], 'Dead letters');

  await page.getByLabel('Current tenant').selectOption('shop');
  await page.getByRole('button', { name: `All ${IDLE_GROUPS}` }).waitFor();
  await expect
    .poll(async () => {
      await table(page).evaluate((frame) => frame.scrollTo(0, frame.scrollHeight));
      return rows(page).last().textContent();
    }, POLL)
    .toContain(`g${99 + IDLE_GROUPS}`);
  expect(await rows(page).count()).toBeLessThan(IDLE_GROUPS);
  expect(errors).toEqual([]);
});

test('shows members and offsets, and keeps hostile names as text', async () => {
  const { page, errors } = await open(
    browser,
    `${cluster.console}/streams/default/sales/groups?group=shipping`,
  );
  await expectRows(page, [new RegExp(`^${HOSTILE.replace(/[()]/g, '\\$&')} – 0 to 2 `)], 'Members');
  await expectRows(
    page,
    [0, 1, 2].map((partition) => new RegExp(`^${partition} <img.*> \\d+ \\d+ \\d+ events, `)),
    'Partitions',
  );
  for (const row of await rows(page, 'Partitions').all()) {
    const [committed = 0, end, lag = 0] = (await row.getByRole('cell').allInnerTexts())
      .slice(2)
      .map((text) => Number.parseInt(text, 10));
    expect(committed + lag).toBe(end);
  }
  await page
    .getByRole('figure', { name: /^Lag age/ })
    .locator('canvas')
    .waitFor();
  await review(page, 'group');

  await page.goto(`${cluster.console}/groups/default/sales/${encodeURIComponent(HOSTILE)}?region=eu`);
  await page.getByRole('heading', { name: HOSTILE }).waitFor();
  await page.getByRole('alert').getByText('BAD_NAME').waitFor();
  expect(await page.locator('main img').count()).toBe(0);
  for (const region of ['eu', 'mars']) {
    await page.goto(`${cluster.console}/groups/default/sales/shipping?region=${region}`);
    await page.getByText(`has no group or queue of this name in region ${region}.`).waitFor();
  }
  expect(errors).toEqual([]);
});

test('shows why a job failed in three clicks, and retries one dead letter and then all', async () => {
  const { page, errors } = await open(browser, cluster.console);
  await openFromSidebar(page);
  await rows(page)
    .filter({ has: page.getByText('us', { exact: true }) })
    .getByRole('link', { name: 'mails' })
    .click();
  const letters = (...orders: number[]) =>
    expectRows(
      page,
      orders.map(
        (order) => new RegExp(`^<img.*> in us: ."order":${order}. ${order} ."order":${order}. 1 \\d`),
      ),
      'Dead letters',
    );
  await letters(2, 1, 0);
  await review(page, 'queue');
  await rows(page, 'Dead letters').last().getByRole('link').click();
  const dialog = page.getByRole('dialog', { name: 'Dead letter 0/us/0' });
  await dialog.getByText(`${HOSTILE} in us: {"order":0}`).waitFor();
  await dialog.getByRole('region', { name: 'Value' }).getByText('order').waitFor();
  expect(await page.locator('main img').count()).toBe(0);
  await review(page, 'dead-letter');

  const retry = async (result: string) => {
    await page.getByRole('button', { name: 'Retry', exact: true }).click();
    await page.getByText(result).waitFor();
    await page.getByRole('button', { name: 'Done', exact: true }).click();
  };
  await dialog.getByRole('button', { name: 'Retry this event…' }).click();
  await retry('1 event will be retried.');
  await letters(2, 1);
  await page.getByRole('button', { name: 'Retry dead letters…' }).click();
  await retry('2 events will be retried.');
  await page.getByText('No dead letters.').waitFor();
  expect(errors).toEqual([]);
});

test('creates a group, shows its lag, previews and applies a reset, and deletes it', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams?do=create`);
  await page.getByLabel('Name', { exact: true }).fill('orders');
  await page.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'orders', level: 1 }).waitFor();
  await publish(page, 'ada', 'one');
  await publish(page, 'bob', 'two');

  await page.getByRole('link', { name: 'Groups', exact: true }).click();
  await page.getByText('No groups or queues yet').waitFor();
  await screenshot(page, 'groups-empty');
  await page.getByRole('button', { name: 'Create group…' }).click();
  await page.getByLabel('Name', { exact: true }).fill('billing');
  await page
    .getByText('meridian group create orders billing --from start --scope region --endpoint http://')
    .waitFor();
  await page.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'billing', level: 1 }).waitFor();
  await figure(page, 'Lag').getByText('2 events').waitFor();

  await page.getByRole('button', { name: 'Reset…' }).click();
  await page.getByLabel('From', { exact: true }).selectOption('end');
  await page.getByText('meridian group reset orders billing --to end --dry-run --endpoint').waitFor();
  await page.getByRole('button', { name: 'Preview reset' }).click();
  await page.getByText('Up to 2 events that billing has not processed will be skipped.').waitFor();
  expect(await a11yViolations(page)).toEqual([]);
  await page.getByRole('button', { name: 'Reset', exact: true }).click();
  await page.getByRole('button', { name: 'Done', exact: true }).click();
  await page.getByText('up to date', { exact: true }).waitFor();

  await page.getByRole('button', { name: 'Delete group…' }).click();
  await page.getByLabel(/This cannot be undone/).fill('billing');
  await page.getByRole('button', { name: 'Delete', exact: true }).click();
  await page.getByText('No groups or queues yet').waitFor();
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
  await page.getByRole('heading', { name: 'labels', level: 1 }).waitFor();
  await page.getByText('up to 3, first retry after 1.0 s').waitFor();
  await page.getByText('parcels.labels.dead').waitFor();

  await page.getByLabel('Event', { exact: true }).fill('0/us/0');
  await page.getByText('Waiting for a worker.').waitFor();
  await page.getByText('meridian queue explain parcels labels 0/us/0 --endpoint http://').waitFor();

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
  await page.getByText('No groups or queues yet').waitFor();
  expect(errors).toEqual([]);
});

test('refuses to create a queue with the name of an existing one', async () => {
  const { page } = await open(browser, `${cluster.console}/streams/default/jobs/groups?do=create-queue`);
  await page.getByLabel('Name', { exact: true }).fill('mails');
  await page.getByText('A group or queue with this name already exists').waitFor();
  expect(await page.getByRole('button', { name: 'Create', exact: true }).isDisabled()).toBe(true);
});

test('a failover lists a global group that still has members as pending', async () => {
  const groups = createClient(GroupService, createGrpcWebTransport({ baseUrl: cluster.consoleIn('eu') }));
  cluster.run(['group', 'create', 'jobs', 'ledger', '--scope', 'global', '--region', 'eu']);
  await groups.heartbeat({
    stream: { stream: 'jobs' },
    group: 'ledger',
    member: 'm1',
    sessionTimeoutMs: 1_800_000n,
  });
  const { page, errors } = await open(browser, `${cluster.console}/regions/eu`);
  await page.getByRole('button', { name: 'Fail over…' }).click();
  await page.getByRole('button', { name: 'Fail over', exact: true }).click();
  await page.getByText('Moved 0 streams.').waitFor();
  await page.getByText('1 group still has members in eu.').waitFor();
  await page.getByRole('row', { name: /^ledger .*Pending/ }).waitFor();
  expect(await page.getByText('Cannot move').count()).toBe(0);
  await screenshot(page, 'failover-pending');
  expect(errors).toEqual([]);
});

test('shows the mirrored figures of a group whose region is down', async () => {
  cluster.kill('eu');
  const { page, errors } = await open(browser, `${cluster.console}/groups?q=reports&region=eu`);
  await page.getByText('Statistics are incomplete').waitFor();
  await expectRows(page, [/^reports sales eu Unknown /]);
  await screenshot(page, 'groups-region-down');
  await page.getByRole('link', { name: 'reports' }).click();
  await page.getByText('members and partitions are unavailable').waitFor();
  expect(await figure(page, 'Lag').textContent()).toBe('520 events');
  await screenshot(page, 'group-region-down');
  expect(await a11yViolations(page)).toEqual([]);
  expect(errors).toEqual([]);
});
