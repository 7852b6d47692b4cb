// Collects the site's content: every page in docs/, and every file of the repository that can be reached from there by links.

import { execFileSync } from 'node:child_process';
import { existsSync, readdirSync, readFileSync, statSync } from 'node:fs';
import { join, posix } from 'node:path';
import { codeBlock, rewriteLinks } from './markdown.ts';

/** The site's directory for files from outside docs/. */
export const REPOSITORY_DIR = 'repository';
const IMAGE = /\.(png|svg)$/;

export interface SiteContent {
  /** Markdown, by path in the site. */
  pages: Map<string, string>;
  /** Images, by path in the site. */
  images: Map<string, Buffer>;
  /** The files and directories that were read, relative to the repository. */
  sources: Set<string>;
}

export function collectContent(root: string): SiteContent {
  const docs = readdirSync(join(root, 'docs'), { recursive: true, encoding: 'utf8' });
  const queue = new Set(docs.filter((name) => name.endsWith('.md')).map((name) => `docs/${name}`));
  const content: SiteContent = { pages: new Map(), images: new Map(), sources: new Set() };
  const read = (source: string) => {
    content.sources.add(source);
    return readFileSync(join(root, source));
  };
  const isDirectory = (source: string) => statSync(join(root, source)).isDirectory();

  /** Queues the target of a link in `source`, and returns the link's path in the site. */
  const follow = (source: string, path: string) => {
    const base = isDirectory(source) ? source : posix.dirname(source);
    let target = posix.join(base, path).replace(/\/$/, '');
    // infra/links.py reports broken links. They do not stop the build.
    if (target.startsWith('..') || !existsSync(join(root, target))) return path;
    if (existsSync(join(root, target, 'README.md'))) target = posix.join(target, 'README.md');
    queue.add(target);
    return posix.relative(posix.dirname(sitePath(source)), sitePath(target));
  };
  const showFile = (source: string) => codeBlock(read(source).toString(), posix.extname(source).slice(1));
  const showDirectory = (source: string) => {
    content.sources.add(source);
    const sections = trackedFiles(root, source).map((name) => {
      const body = IMAGE.test(name)
        ? `[Open the image](${follow(source, name)})\n`
        : showFile(posix.join(source, name));
      return `## \`${name}\`\n\n${body}`;
    });
    return sections.join('\n');
  };

  // A set's iterator also visits the entries that `follow` adds.
  for (const source of queue) {
    const path = sitePath(source);
    if (IMAGE.test(source)) content.images.set(path, read(source));
    else if (source.endsWith('.md')) {
      const page = rewriteLinks(read(source).toString(), (link) => follow(source, link));
      content.pages.set(path, page);
    } else {
      const body = isDirectory(source) ? showDirectory(source) : showFile(source);
      content.pages.set(path, `# \`${source}\`\n\n${body}`);
    }
  }
  return content;
}

/** Returns the path in the site of a file or directory of the repository. Everything except an image becomes a page. */
function sitePath(source: string): string {
  const path = source.startsWith('docs/') ? source.slice('docs/'.length) : `${REPOSITORY_DIR}/${source}`;
  if (IMAGE.test(path)) return path;
  return path.endsWith('.md') ? path.replace(/\bREADME\.md$/, 'index.md') : `${path}.md`;
}

/** Lists a directory's files, recursively. Untracked files, such as Terraform state, must not end up in the binary. */
function trackedFiles(root: string, directory: string): string[] {
  // A source archive has no record of which files are tracked.
  if (!existsSync(join(root, '.git'))) return [];
  const cwd = join(root, directory);
  const names = execFileSync('git', ['ls-files', '-z'], { cwd, encoding: 'utf8' }).split('\0');
  return names.filter((name) => name !== '' && existsSync(join(cwd, name)));
}
