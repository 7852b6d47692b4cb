// A helper that publishes events from a stream's page.

import type { Page } from 'playwright-core';

/** Publishes one event through the Publish dialog. */
export async function publish(page: Page, key: string, value: string): Promise<void> {
  await page.getByRole('button', { name: 'Publish…' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByLabel('Key', { exact: true }).fill(key);
  await dialog.getByLabel('Value', { exact: true }).fill(value);
  await dialog.getByRole('button', { name: 'Publish', exact: true }).click();
  await dialog.getByText('Published: partition').waitFor();
  await dialog.getByRole('button', { name: 'Cancel' }).click();
}
