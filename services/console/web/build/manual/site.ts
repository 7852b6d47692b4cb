// A Vite plugin that builds the manual with mdBook, and adds it to the console's files under docs/.

import { execFileSync } from 'node:child_process';
import {
  cpSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';
import type { Plugin } from 'vite';
import { extractInlineContent, type SiteFiles } from './inline-content.ts';
import { collectContent } from './pages.ts';
import { summary } from './summary.ts';

export const REPOSITORY_ROOT = fileURLToPath(new URL('../../../../..', import.meta.url));
const BOOK_DIR = fileURLToPath(new URL('book', import.meta.url));
const FAVICON = new URL('../../public/favicon.svg', import.meta.url);

export function buildSite(): SiteFiles {
  const { pages, images, sources } = collectContent(REPOSITORY_ROOT);
  const files = runMdbook(new Map([...pages, ['SUMMARY.md', summary(pages)]]));
  for (const [path, image] of images) files.set(path, image);
  extractInlineContent(files);
  files.set('licences.txt', readFileSync(join(BOOK_DIR, 'licences.txt')));
  // `infra/console.sh release` builds again when one of these changes.
  files.set('sources.txt', `${[...sources].sort().join('\n')}\n`);
  return files;
}

function runMdbook(pages: ReadonlyMap<string, string>): SiteFiles {
  const book = mkdtempSync(join(tmpdir(), 'meridian-manual-'));
  try {
    cpSync(BOOK_DIR, book, { recursive: true });
    cpSync(FAVICON, join(book, 'theme/favicon.svg'));
    for (const [path, page] of pages) {
      const file = join(book, 'src', path);
      mkdirSync(dirname(file), { recursive: true });
      writeFileSync(file, page);
    }
    execFileSync(join(REPOSITORY_ROOT, 'infra/mdbook.sh'), ['build', book], {
      env: { ...process.env, MDBOOK_LOG: 'warn' },
      stdio: ['ignore', 'inherit', 'inherit'],
    });
    const output = join(book, 'book');
    const paths = readdirSync(output, { recursive: true, encoding: 'utf8' }).filter(
      (path) => !path.startsWith('.') && statSync(join(output, path)).isFile(),
    );
    return new Map(paths.map((path) => [path, readFileSync(join(output, path))]));
  } finally {
    rmSync(book, { recursive: true });
  }
}

export function manual(): Plugin {
  return {
    name: 'meridian-manual',
    apply: 'build',
    generateBundle() {
      for (const [path, source] of buildSite())
        this.emitFile({ type: 'asset', fileName: `docs/${path}`, source });
    },
  };
}
