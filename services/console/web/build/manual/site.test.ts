// Builds the real manual, and checks the result.

import { execFileSync } from 'node:child_process';
import { join, posix } from 'node:path';
import { beforeAll, expect, test } from 'vitest';
import { MANUAL_URL, runbookUrl } from '../../src/app/manual';
import type { SiteFiles } from './inline-content';
import { buildSite, REPOSITORY_ROOT } from './site';

const PRINT_ANCHORS = `
import json, links
print(json.dumps({
    str(page.relative_to(links.ROOT / "docs")): sorted(links.anchors(page)) for page in links.files("docs/*.md")
}))`;

let files: SiteFiles;

beforeAll(() => {
  files = buildSite();
}, 120_000);

const textOf = (path: string) => files.get(path)?.toString() ?? '';
const pathsEndingIn = (extension: string) => [...files.keys()].filter((path) => path.endsWith(extension));
const captures = (path: string, pattern: RegExp) =>
  [...textOf(path).matchAll(pattern)].map(([, text = '']) => text);

function exists(url: string): boolean {
  const [path = '', anchor] = url.split('#');
  return anchor === undefined ? files.has(path) : files.get(path)?.includes(` id="${anchor}"`) === true;
}

test('every page of docs/ is in the navigation, with the anchors that infra/links.py expects', () => {
  const options = { cwd: join(REPOSITORY_ROOT, 'infra'), encoding: 'utf8' } as const;
  const expected: Record<string, string[]> = JSON.parse(
    execFileSync('python3', ['-Bc', PRINT_ANCHORS], options),
  );
  const navigation = captures('toc.html', /<a href="(.*?)"/g);
  expect(expected).toHaveProperty(['operate/runbook.md']);
  for (const [source, anchors] of Object.entries(expected)) {
    const path = source.replace('README.md', 'index.md').replace(/\.md$/, '.html');
    expect(navigation).toContain(path);
    expect(captures(path, /<h\d id="(.*?)"/g).sort(), path).toEqual(anchors);
  }
}, 60_000);

test('every relative link and every resource is in the site', () => {
  const missing = pathsEndingIn('.html').flatMap((path) => {
    const links = captures(path, /<a [^>]*?href="(?!https?:|mailto:)(.*?)"/g);
    const resources = captures(path, /<(?!a )\w+ [^>]*?(?:href|src)="(.*?)"/g);
    return [...links, ...resources]
      .filter((url) => !exists(url.startsWith('#') ? path + url : posix.join(path, '..', url)))
      .map((url) => `${path}: ${url}`);
  });
  expect(missing).toEqual([]);
}, 60_000);

test("the console's links are in the site", () => {
  for (const url of [MANUAL_URL, runbookUrl('MeridianWouldLose')])
    expect(exists(posix.relative('/docs', url)), url).toBe(true);
});

test('nothing is inline, which the Content-Security-Policy forbids', () => {
  const inline = /<script(?! src=)|<style|<base |<\w[^<>]* (?:style|on[a-z]+)="/;
  const documents = [...pathsEndingIn('.html'), ...pathsEndingIn('.svg')];
  expect(documents.filter((path) => inline.test(textOf(path)))).toEqual([]);
  expect(pathsEndingIn('.css').filter((path) => /url\(['"]?(data|https?):/.test(textOf(path)))).toEqual([]);

  const styles = new Set(documents.flatMap((path) => captures(path, / (data-style=".*?")/g)));
  const stylesheets = pathsEndingIn('.css').map(textOf).join('');
  expect([...styles].filter((style) => !stylesheets.includes(`[${style}]`))).toEqual([]);
}, 60_000);
