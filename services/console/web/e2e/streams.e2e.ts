// Browser tests of a stream's life cycle (create, publish, read, verify, trim and delete) and of its events.

import { readFileSync } from 'node:fs';
import type { Browser } from 'playwright-core';
import { afterAll, afterEach, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { publish } from './publish';
import { TestCluster } from './test-cluster';

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start()]);
});

// An open page keeps polling, which slows down the later tests.
afterEach(() => Promise.all(browser.contexts().map((context) => context.close())));

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('creates, publishes to, reads, verifies, trims and deletes a stream', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  await page.getByRole('button', { name: 'Create stream…' }).click();
  await page.getByLabel('Name', { exact: true }).fill('orders');
  await page.getByText('meridian stream create orders --partitions 4 --endpoint http://').waitFor();
  await page.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'orders', level: 1 }).waitFor();

  await page.getByRole('link', { name: 'Events', exact: true }).click();
  await page.getByText('This stream has no events.').waitFor();
  const text = '<img src=x onerror="document.title=1"> =1+1';
  await publish(page, 'ada', text);
  await publish(page, 'bob', '{"order":12345678901234567890}');
  await page.getByText(text).waitFor();
  await page.getByRole('button', { name: 'Pause' }).click();
  await publish(page, 'ada', 'while it was paused');
  expect(await page.getByText('while it was paused').count()).toBe(0);
  await page.getByRole('button', { name: 'Resume' }).click();
  await page.getByText('while it was paused').waitFor();
  expect(await page.getByRole('button', { name: /^Open event/ }).count()).toBe(3);

  await page.getByLabel('Text', { exact: true }).fill('12345678901234567890');
  await page.keyboard.press('Enter');
  await page.getByText('while it was paused').waitFor({ state: 'detached' });
  await page.getByRole('button', { name: /^Open event/ }).click();
  await page.getByRole('dialog').getByText('12345678901234567890', { exact: true }).waitFor();
  await screenshot(page, 'event');
  const eventUrl = page.url();
  await page.keyboard.press('Escape');

  await page.getByLabel('Text', { exact: true }).fill('');
  await page.keyboard.press('Enter');
  await page.getByText(text).waitFor();
  // The checkbox reflects the URL, so it changes shortly after the click.
  await page.getByLabel('Latest by key').click();
  await page.getByText('meridian consume orders --from start --latest-by-key --with-metadata').waitFor();
  await page.getByText(/^2 events read/).waitFor();
  await page.getByText('while it was paused').waitFor();
  expect(await page.getByText(text).count()).toBe(0);
  await screenshot(page, 'latest');

  await page.getByRole('link', { name: 'Verification' }).click();
  await page.getByRole('button', { name: 'Verify', exact: true }).click();
  await page.getByText(/3 events in \d lanes?, byte-identical in 3 regions/).waitFor();
  await screenshot(page, 'proof');
  expect(await a11yViolations(page)).toEqual([]);

  // Verification showed that every region has the three events. Events published from here on survive the trim.
  const dialog = page.getByRole('dialog');
  const time = new Date().toISOString();
  await publish(page, 'ada', 'after the time');
  await publish(page, 'ada', 'and one more');
  await page.getByRole('button', { name: 'Trim…' }).click();
  await dialog.getByLabel('Delete events before').fill('-30d');
  await dialog.getByRole('button', { name: 'Preview trim' }).click();
  await dialog.getByText(/^Nothing to trim/).waitFor();
  await dialog.getByRole('button', { name: 'Change time or cursor' }).click();
  await dialog.getByLabel('Delete events before').fill(time);
  await dialog.getByText(`meridian stream trim orders --before ${time} --dry-run --endpoint`).waitFor();
  await dialog.getByRole('button', { name: 'Preview trim' }).click();
  await dialog
    .getByText(/^This permanently deletes 3 events in \w+, 3 events in \w+ and 3 events in \w+\.$/)
    .waitFor();
  await screenshot(page, 'trim');
  expect(await a11yViolations(page)).toEqual([]);
  await dialog.getByText('will permanently lose any events before the trim position').waitFor();
  expect(await dialog.getByRole('button', { name: 'Trim permanently' }).isDisabled()).toBe(true);
  await dialog.getByLabel(/This cannot be undone/).fill('orders');
  await dialog.getByRole('button', { name: 'Trim permanently' }).click();
  await page
    .getByRole('dialog', { name: 'Stream orders trimmed' })
    .getByRole('button', { name: 'Done', exact: true })
    .click();
  await dialog.waitFor({ state: 'detached' });
  // The node's next retention check deletes the first three events and leaves the last two.
  await page.getByRole('link', { name: 'Events', exact: true }).click();
  await page.getByLabel('From', { exact: true }).selectOption('start');
  await page.getByText('and one more').waitFor();
  const readAgain = async () => {
    await page.getByRole('button', { name: 'Restart' }).click();
    await page.getByText('and one more').waitFor();
    return page.getByRole('button', { name: /^Open event/ }).count();
  };
  await expect.poll(readAgain, { interval: 500, timeout: 90_000 }).toBe(2);
  await page.getByText(/^2 events read/).waitFor();
  await page.getByText('after the time').waitFor();
  await page.goto(eventUrl);
  await dialog.getByText(/^The event was deleted by retention or by a trim/).waitFor();
  await page.keyboard.press('Escape');

  await page.getByRole('button', { name: 'Edit…' }).click();
  await dialog.getByRole('checkbox', { name: 'eu', exact: true }).check();
  await dialog.getByLabel('Retention time in eu').fill('unlimited');
  await dialog.getByLabel('Retention size in eu').fill('1B');
  const regionFlags = '--region-retention eu=forever --region-retention-bytes eu=1B';
  await dialog.getByText(`meridian stream update orders ${regionFlags} --endpoint`).waitFor();
  await dialog.getByText(/permanently deletes .*\d events? in eu/).waitFor();
  await dialog.getByLabel('Retention time', { exact: true }).fill('7d');
  await dialog.getByLabel('Retention size', { exact: true }).fill('1B');
  await dialog
    .getByText(`meridian stream update orders --retention 7d --retention-bytes 1B ${regionFlags} --endpoint`)
    .waitFor();
  await dialog.getByText(/permanently deletes .*\d events? in us/).waitFor();
  await screenshot(page, 'retention');
  expect(await a11yViolations(page)).toEqual([]);
  await dialog.getByLabel(/This cannot be undone/).fill('orders');
  await dialog.getByRole('button', { name: 'Save', exact: true }).click();
  await dialog.waitFor({ state: 'detached' });
  await page.getByRole('link', { name: 'Details', exact: true }).click();
  await page.getByRole('definition').getByText('no time limit, up to 1 B per lane').waitFor();

  await page.getByRole('button', { name: 'Delete…' }).click();
  await page.getByLabel(/This cannot be undone/).fill('orders');
  await page.getByRole('button', { name: 'Delete permanently' }).click();
  await page.getByRole('heading', { name: 'Streams', exact: true }).waitFor();
  await page.getByText('This tenant has no streams yet.').waitFor();
  expect(errors).toEqual([]);
});

test('restricts a tenant and a stream to regions, locks the tenant, and confirms widening', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/access/tenants`);
  const dialog = page.getByRole('dialog');
  await page.getByRole('button', { name: 'Create tenant…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('shop');
  for (const region of ['eu', 'ap']) await dialog.getByLabel(`Store in ${region}`).check();
  await dialog.getByText('meridian tenant create shop --regions ap,eu').waitFor();
  await dialog.getByRole('button', { name: 'Create', exact: true }).click();
  await dialog.waitFor({ state: 'detached' });

  const save = dialog.getByRole('button', { name: 'Save', exact: true });
  const setLockAndWiden = async (verb: string, state: string) => {
    await page.getByTitle('Change the region lock of shop').click();
    await dialog.getByRole('button', { name: verb, exact: true }).click();
    await page.getByRole('link', { name: state, exact: true }).waitFor();
    await page.getByRole('link', { name: 'Change the regions of shop' }).click();
    await dialog.getByLabel('Store in us').check();
  };
  await setLockAndWiden('Lock', 'locked');
  await dialog.getByText('cannot store tenant shop in us: its regions are locked').waitFor();
  expect(await save.isDisabled()).toBe(true);
  await dialog.getByRole('button', { name: 'Cancel' }).click();
  await setLockAndWiden('Unlock', 'unlocked');
  await dialog.getByText('tenant shop will be copied to us').waitFor();
  expect(await save.isDisabled()).toBe(true);
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'widening');
  await dialog.getByLabel(/This cannot be undone/).fill('shop');
  await save.click();
  await page.getByText('us, eu, ap', { exact: true }).waitFor();

  // The console runs in us.
  await page.goto(`${cluster.console}/streams?tenant=shop`);
  await page.getByRole('button', { name: 'Create stream…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('carts');
  await dialog.getByLabel('Store in eu').check();
  await dialog.getByLabel('Replication priority').selectOption({ label: 'high' });
  await dialog
    .getByText('meridian stream create carts --partitions 4 --regions eu --priority high')
    .waitFor();
  expect(await a11yViolations(page)).toEqual([]);
  await dialog.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByText(/^This stream is stored only in eu,/).waitFor();
  expect(await page.getByRole('button', { name: 'Publish…' }).count()).toBe(0);
  cluster.run(['publish', 'carts', '--tenant', 'shop', '--file', '-', '--region', 'eu'], '1\n');
  await page.getByRole('link', { name: 'Verification' }).click();
  await page.getByRole('button', { name: 'Verify', exact: true }).click();
  await page.getByText('Region us must not store the stream, and holds none of it').waitFor();
  await screenshot(page, 'residency');

  await page.getByRole('link', { name: 'Details', exact: true }).click();
  await page.getByRole('button', { name: 'Edit…' }).click();
  await dialog.getByLabel('Store in us').check();
  await dialog.getByLabel('Store in eu').uncheck();
  await dialog.getByText('stream shop/carts will be erased in eu').waitFor();
  await dialog.getByText('stream shop/carts will be copied to us').waitFor();
  await dialog.getByLabel(/This cannot be undone/).fill('carts');
  await dialog.getByRole('button', { name: 'Save', exact: true }).click();
  await page.getByText(/^us, eu \((leaving|removed)/).waitFor();
  expect(errors).toEqual([]);
});

test.each([
  ['ordinary', []],
  ['home', ['--home', 'eu']],
  ['ordered', ['--order', 'global']],
])(
  '%s stream: opens on its latest events, however old, links to one and exports them',
  async (name, flags) => {
    cluster.run(['stream', 'create', name, '--partitions', '1', ...flags]);
    const publishIn = (region: string, values: readonly string[]) => {
      const lines = values.map((value) => `${JSON.stringify({ value, timestamp: Date.UTC(2020, 0) })}\n`);
      cluster.run(['publish', name, '--with-metadata', '--region', region, '--regions', '3'], lines.join(''));
    };
    publishIn(
      'eu',
      Array.from({ length: 250 }, (_, index) => `old ${index}`),
    );
    if (name === 'home') cluster.run(['stream', 'move', name, '--to', 'us']);
    const newest = '=1+1 <b>newest</b>';
    publishIn('us', ['second newest', newest]);

    const { page, errors } = await open(browser, `${cluster.console}/streams/default/${name}/events`);
    const rows = page.getByRole('row');
    const dialog = page.getByRole('dialog');
    await page.getByText(/^102 events read/).waitFor();
    await rows.nth(1).getByText(newest).waitFor();
    await rows.nth(3).getByText('old 249').waitFor();
    await screenshot(page, `events-${name}`);
    const download = async (button: string) => {
      const [file] = await Promise.all([
        page.waitForEvent('download'),
        page.getByRole('button', { name: button }).click(),
      ]);
      return (
        readFileSync(await file.path(), 'utf8')
          .trimEnd()
          .split('\n')
          .at(-1) ?? ''
      );
    };
    expect(JSON.parse(await download('Download JSON Lines')).value).toBe(newest);
    expect(await download('Download CSV')).toContain(`"'${newest}"`);

    await page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
    await rows.nth(1).getByRole('button').click();
    await dialog.getByRole('button', { name: 'Copy link' }).click();
    await dialog.getByText('Copied').waitFor();
    const link = new URL(await page.evaluate(() => navigator.clipboard.readText()));
    await page.goto(link.href);
    await dialog.getByText(newest).waitFor();
    // This event is older than those that the page lists.
    link.searchParams.set('event', '0/eu/7');
    await page.goto(link.href);
    await dialog.getByText('old 7', { exact: true }).waitFor();
    expect(errors).toEqual([]);
  },
);

test('shows which stream grew most today and which consumer is furthest behind', async () => {
  for (const [name, region, events] of [
    ['alerts', 'us', 100],
    ['clicks', 'eu', 3000],
    ['payments', 'ap', 800],
  ] as const) {
    cluster.run(['stream', 'create', name, '--label', `team=${name}`]);
    cluster.run(['publish', name, '--text', '--region', region], `${'x'.repeat(400)}\n`.repeat(events));
  }
  // The console runs in us.
  cluster.run(['group', 'create', 'payments', 'ledger', '--region', 'eu']);

  const { page, errors } = await open(browser, `${cluster.console}/`);
  const first = (list: string) => page.getByRole('list', { name: list }).getByRole('listitem').first();
  await first('Fastest-growing streams (24 h)').getByRole('link', { name: 'clicks' }).waitFor();
  await first('Consumers furthest behind').getByText('800 events').waitFor();
  await first('Consumers furthest behind').getByRole('link', { name: 'ledger' }).waitFor();
  await page.getByText('ledger on stream payments has no members and is 800 events behind.').waitFor();
  await screenshot(page, 'world-with-traffic');
  expect(await a11yViolations(page)).toEqual([]);

  // Three clicks lead to the history of the stream that grew most.
  const top = page.getByRole('row').nth(1);
  await page.getByRole('link', { name: 'Streams', exact: true }).click();
  await page.getByRole('button', { name: 'Written, 24 h' }).click();
  await top.getByText('team=clicks').waitFor();
  expect(new URL(page.url()).searchParams.get('sort')).toBe('-growth');
  await screenshot(page, 'streams-by-growth');
  expect(await a11yViolations(page)).toEqual([]);
  await top.getByRole('link', { name: 'clicks' }).click();
  await page.getByRole('definition').getByText('3,000 events').waitFor();

  // The chart has samples from before the page was opened.
  const chart = page.getByRole('figure', { name: /^Events per second/ });
  await page.getByRole('button', { name: '15 min' }).click();
  await page.getByRole('figure', { name: 'Events per second, last 15 min' }).waitFor();
  const hoverOverOldestSample = async () => {
    await chart.locator('.u-over').hover({ position: { x: 2, y: 20 } });
    return chart.locator('.u-value').nth(1).textContent();
  };
  await expect.poll(hoverOverOldestSample, { timeout: 30_000 }).toMatch(/^\d/);
  await screenshot(page, 'stream');
  expect(await a11yViolations(page)).toEqual([]);

  // A narrow list shows the name and the sorted column.
  await page.setViewportSize({ width: 360, height: 800 });
  await page.emulateMedia({ colorScheme: 'dark' });
  await screenshot(page, 'stream-360-dark');
  await page.goBack();
  await page.getByLabel('Sort streams').selectOption('lag');
  await top.getByText('Stalled').waitFor();
  expect(await page.getByRole('columnheader').allTextContents()).toEqual(['Name', 'Worst lag']);
  await screenshot(page, 'streams-by-lag-360-dark');
  await top.getByRole('link', { name: 'ledger' }).click();
  await page.getByRole('heading', { name: 'ledger', level: 1 }).waitFor();
  expect(new URL(page.url()).searchParams.get('region')).toBe('eu');
  expect(errors).toEqual([]);
});

test('creates a stream without log compaction, and opts in', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  const dialog = page.getByRole('dialog');
  await page.getByRole('button', { name: 'Create stream…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('table');
  await dialog.getByLabel('Cleanup policy').selectOption('compact');
  await dialog.getByLabel('Log compaction').selectOption('off');
  await dialog.getByLabel('Delete retention').fill('1h');
  await dialog.getByText('Enter 0 or more milliseconds').waitFor();
  await dialog.getByLabel('Delete retention').fill('3600000');
  expect(await a11yViolations(page)).toEqual([]);
  await dialog.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('heading', { name: 'Log compaction' }).waitFor();

  await page.getByRole('button', { name: 'Edit…' }).first().click();
  await dialog.getByLabel('Log compaction').selectOption('on');
  await dialog.getByText('permanently lose superseded events').waitFor();
  await dialog.getByLabel(/This cannot be undone/).fill('table');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await page.getByText('Active', { exact: true }).waitFor();
  expect(errors).toEqual([]);
});

test('creates a tiered stream, and changes its local retention', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/streams`);
  const dialog = page.getByRole('dialog');
  await page.getByRole('button', { name: 'Create stream…' }).click();
  await dialog.getByLabel('Name', { exact: true }).fill('history');
  await dialog.getByLabel('Local retention time').fill('24');
  await dialog.getByText('Enter a duration such as 1d').waitFor();
  await dialog.getByLabel('Local retention time').fill('24h');
  await dialog.getByRole('button', { name: 'Create', exact: true }).click();
  await page.getByRole('columnheader', { name: 'Tiered size' }).waitFor();
  expect(await a11yViolations(page)).toEqual([]);

  await page.getByRole('button', { name: 'Edit…' }).first().click();
  expect(await dialog.getByLabel('Local retention time').inputValue()).toBe('1d');
  await dialog.getByLabel('Local retention size').fill('1GiB');
  await dialog.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('definition').getByText('up to 1.0 GiB per lane').waitFor();
  expect(errors).toEqual([]);
});
