// Browser test of limiting, pausing and resuming a link.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ regions: ['us', 'eu'] })]);
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('limits, pauses and resumes a link', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/`);
  const dialog = page.getByRole('dialog');
  const click = (name: string) => dialog.getByRole('button', { name, exact: true }).click();
  await page.getByRole('link', { name: /^Replication from us to eu: .*\(live/ }).click();
  await click('Settings…');
  await dialog.getByLabel('Bandwidth limit (MiB/s)').fill('10');
  await dialog.getByText(/^meridian link set us eu --limit 10MiB/).waitFor();
  await click('Save');
  await dialog.getByText(/^10(\.0)? MiB\/s$/).waitFor();

  cluster.run(['stream', 'create', 'orders', '--home', 'us']);
  const stopped = (stream: string) =>
    dialog.getByText(`stream default/${stream} will deliver no new events in eu during the pause`).waitFor();
  await click('Pause…');
  await dialog.getByText(/^meridian link pause us eu --for 1h/).waitFor();
  await stopped('orders');
  expect(await a11yViolations(page)).toEqual([]);
  await screenshot(page, 'pause-link');
  // A pause without an end is checked again only when it is confirmed.
  await dialog.getByLabel('End of the pause').selectOption('0');
  await dialog.getByRole('button', { name: 'Pause', exact: true }).click({ trial: true });
  await stopped('orders');
  cluster.run(['stream', 'create', 'payments', '--home', 'us']);
  await click('Pause');
  await dialog.getByText(/^Nothing was changed/).waitFor();
  await stopped('payments');
  await click('Pause');
  await dialog.getByText('paused', { exact: true }).waitFor();
  await page.getByText('2 regions healthy, 1 link paused').waitFor();
  await page.getByText('Replication from us to eu is paused', { exact: true }).waitFor();
  await screenshot(page, 'paused-link');

  // A failed dry run does not block the change.
  await page.route('**/ValidateChanges', (route) =>
    route.fulfill({ contentType: 'application/grpc-web+proto', headers: { 'grpc-status': '14' } }),
  );
  await click('Resume…');
  await dialog.getByText(/^This change could not be checked/).waitFor();
  await click('Resume');
  await dialog.getByText('live', { exact: true }).waitFor();
  expect(errors).toEqual([]);
});
