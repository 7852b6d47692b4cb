// Browser tests of logging in and out, against a cluster that requires authentication.

import type { Browser } from 'playwright-core';
import { afterAll, beforeAll, expect, test } from 'vitest';
import { a11yViolations, launch, open, screenshot } from './browser';
import { TestCluster } from './test-cluster';

let browser: Browser;
let cluster: TestCluster;

beforeAll(async () => {
  [browser, cluster] = await Promise.all([launch(), TestCluster.start({ secure: true, regions: ['us'] })]);
});

afterAll(async () => {
  await browser?.close();
  await cluster?.stop();
});

test('rejects an invalid key, and logs the owner in and out', async () => {
  const { page, errors } = await open(browser, `${cluster.console}/regions/us`);
  await page.getByLabel('API key').fill('mk_0000000000000000_00000000000000000000000000000000');
  await page.getByRole('button', { name: 'Log in' }).click();
  await page.locator('.wrong').waitFor();
  await screenshot(page, 'refused');
  expect(await a11yViolations(page)).toEqual([]);
  // The browser logs the 401 response as an error.
  expect(errors.filter((error) => !error.includes('401'))).toEqual([]);
  errors.length = 0;

  await page.getByLabel('API key').fill(cluster.ownerKey());
  await page.getByRole('button', { name: 'Log in' }).click();
  await page.getByRole('heading', { name: 'Region us', level: 1 }).waitFor();
  expect(await page.evaluate(() => document.cookie)).toBe('');

  // End the session while a dialog is open.
  await page.goto(`${cluster.console}/access/grants?do=create`);
  const grantDialog = page.getByRole('dialog', { name: 'Create grant' });
  await grantDialog.getByLabel('Principal').fill('user:ada@example.com');
  await grantDialog.getByLabel('Resource').fill('cluster');
  // Wait for the dry run, which enables the button.
  await grantDialog.getByRole('button', { name: 'Create', exact: true }).click({ trial: true });
  await page.context().clearCookies();
  // The form is submitted by a script, because a background call may already have opened the login dialog.
  await grantDialog.locator('form').evaluate((form: HTMLFormElement) => form.requestSubmit());
  await page
    .getByRole('dialog', { name: 'Your session has ended' })
    .getByLabel('API key')
    .fill(cluster.ownerKey());
  await page.getByRole('button', { name: 'Log in' }).click();
  await page.getByText('Your session has ended').waitFor({ state: 'detached' });
  expect(await grantDialog.getByLabel('Principal').inputValue()).toBe('user:ada@example.com');
  await page.keyboard.press('Escape');

  await page.getByRole('button', { name: 'Log out' }).click();
  await page.getByLabel('API key').waitFor();
  expect(errors.filter((error) => !error.includes('401'))).toEqual([]);
});
