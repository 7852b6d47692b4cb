// Launches Chromium, and opens pages that record their errors.

import { accessSync, constants, existsSync, mkdirSync, readFileSync } from 'node:fs';
import { delimiter, join } from 'node:path';
import axe from 'axe-core';
import { type Browser, type BrowserContext, chromium, type Locator, type Page } from 'playwright-core';

const CHROMIUM_NAMES = ['chromium', 'chromium-browser', 'google-chrome', 'google-chrome-stable'];
const SCREENSHOT_DIR = join(import.meta.dirname, 'pictures');
/** A directory of built pages to test instead of those embedded in the binary. */
const PAGES_DIR = process.env.MERIDIAN_PAGES;
// Disable Chromium's background requests.
const CHROMIUM_FLAGS = [
  '--disable-background-networking',
  '--disable-component-update',
  '--disable-sync',
  '--disable-quic',
  '--no-first-run',
];

export function launch(): Promise<Browser> {
  return chromium.launch({ executablePath: process.env.CHROMIUM ?? findChromium(), args: CHROMIUM_FLAGS });
}

function findChromium(): string {
  const found = (process.env.PATH ?? '')
    .split(delimiter)
    .flatMap((directory) => CHROMIUM_NAMES.map((name) => join(directory, name)))
    .find((path) => {
      try {
        accessSync(path, constants.X_OK);
        return true;
      } catch {
        return false;
      }
    });
  if (found === undefined)
    throw new Error("there is no Chromium on PATH: install Debian's chromium, or name one in CHROMIUM");
  return found;
}

export interface WatchedPage {
  page: Page;
  /** Errors that the page and its new tabs logged to the browser console, including Content-Security-Policy violations. */
  errors: string[];
}

export interface PageOptions {
  width?: number;
  scheme?: 'light' | 'dark';
  /** The initial time of the page's clock, in Unix milliseconds. Defaults to the machine's time. */
  time?: number;
}

export async function open(
  browser: Browser,
  address: string,
  { width = 1280, scheme = 'light', time }: PageOptions = {},
): Promise<WatchedPage> {
  const context = await browser.newContext({
    viewport: { width, height: 900 },
    colorScheme: scheme,
    // A test cluster uses its own CA.
    ignoreHTTPSErrors: true,
  });
  if (time !== undefined) await context.clock.install({ time });
  if (PAGES_DIR !== undefined) await replacePages(context, PAGES_DIR);
  // The timeout is generous, for slow machines.
  context.setDefaultTimeout(90_000);
  const page = await context.newPage();
  const errors: string[] = [];
  context.on('console', (message) => {
    if (message.type() === 'error') errors.push(message.text());
  });
  context.on('weberror', (error) => errors.push(String(error.error())));
  await page.goto(address);
  return { page, errors };
}

/** Clicks a link that opens a new tab, and returns that tab once it has loaded. */
export async function openInNewTab(link: Locator): Promise<Page> {
  const [tab] = await Promise.all([link.page().context().waitForEvent('page'), link.click()]);
  await tab.waitForLoadState();
  return tab;
}

/** Serves the built pages from a directory, with the node's Content-Security-Policy header. */
async function replacePages(context: BrowserContext, directory: string): Promise<void> {
  await context.route('**/*', async (route) => {
    const { pathname } = new URL(route.request().url());
    const file = join(directory, pathname);
    const isManual = pathname.startsWith('/docs/');
    if (isManual && !existsSync(file)) await route.continue();
    else if (route.request().isNavigationRequest()) {
      const response = await route.fetch();
      const policy = response.headers()['content-security-policy'] ?? '';
      const headers = { 'content-type': 'text/html', 'content-security-policy': policy };
      await route.fulfill({ body: readFileSync(isManual ? file : join(directory, 'index.html')), headers });
    } else if (existsSync(file)) await route.fulfill({ path: file });
    else await route.continue();
  });
}

/** Returns the serious and critical accessibility violations that axe finds, one line each. */
export async function a11yViolations(page: Page): Promise<string[]> {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(async () => {
    const tool = (window as unknown as { axe: typeof axe }).axe;
    return tool.run(document, { resultTypes: ['violations'] });
  });
  return violations
    .filter(({ impact }) => impact === 'serious' || impact === 'critical')
    .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`));
}

/** Saves a screenshot of the page for manual review. */
export async function screenshot(page: Page, name: string): Promise<void> {
  mkdirSync(SCREENSHOT_DIR, { recursive: true });
  // Otherwise the sticky sidebar and top bar would appear in the middle of the picture.
  await page.evaluate(() => window.scrollTo(0, 0));
  await page.screenshot({ path: join(SCREENSHOT_DIR, `${name}.png`), fullPage: true });
}
