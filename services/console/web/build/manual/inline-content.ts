// Moves inline scripts, styles and images into files, so that the manual works under the console's Content-Security-Policy.

import { createHash } from 'node:crypto';
import { posix } from 'node:path';

/** A site's files, by path. */
export type SiteFiles = Map<string, string | Buffer>;

export function extractInlineContent(files: SiteFiles): void {
  for (const [path, content] of [...files]) {
    /** Adds a file, which pages with the same inline content share, and returns its relative URL. */
    const extract = (text: string, extension: string) => {
      const name = `inline/${createHash('sha256').update(text).digest('hex').slice(0, 12)}.${extension}`;
      files.set(name, text);
      return posix.relative(posix.dirname(path), name);
    };
    const rewrite = REWRITERS[posix.extname(path)];
    if (rewrite !== undefined) files.set(path, rewrite(content.toString(), extract));
  }
}

type Rewriter = (text: string, extract: (text: string, extension: string) => string) => string;

const REWRITERS: Record<string, Rewriter> = {
  '.html': (html, extract) =>
    html
      .replace(/<script>(.*?)<\/script>/gs, (_, code) => `<script src="${extract(code, 'js')}"></script>`)
      // book/manual.css has a rule for each value.
      .replace(/(<\w+) style="/g, '$1 data-style="'),
  '.css': (css, extract) =>
    css.replace(
      /url\('data:image\/svg\+xml,(.*?)'\)/gs,
      (_, svg) => `url("${extract(decodeURIComponent(svg.replaceAll('\\\n', '')), 'svg')}")`,
    ),
  // Flame graphs keep their styles and tooltips, but lose the script that zooms.
  '.svg': (svg, extract) =>
    svg
      .replace(/<script\b.*?<\/script>| onload="[^"]*"/gs, '')
      .replace(
        /<style\b[^>]*>(.*?)<\/style>/gs,
        (_, css) =>
          `<link xmlns="http://www.w3.org/1999/xhtml" rel="stylesheet" href="${extract(css, 'css')}"/>`,
      ),
};
