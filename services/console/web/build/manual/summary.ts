// Derives the navigation, which mdBook reads from SUMMARY.md, from the manual's index page.

import { posix } from 'node:path';
import { linkedPaths, pageTitle } from './markdown.ts';
import { REPOSITORY_DIR } from './pages.ts';

const INDEX = 'index.md';

/**
 * Makes a part of each section of the index, with the pages that the section links to. A page that the index omits joins
 * the part with the most pages from its directory, in the order of that directory's own index.
 */
export function summary(pages: ReadonlyMap<string, string>): string {
  const paths = [...pages.keys()].sort();
  const repositoryPaths = paths.filter((path) => path.startsWith(`${REPOSITORY_DIR}/`));
  const unlisted = new Set(paths.filter((path) => path !== INDEX && !repositoryPaths.includes(path)));
  const take = (candidates: string[]) => candidates.filter((path) => unlisted.delete(path));

  const [, ...sections] = (pages.get(INDEX) ?? '').split(/^## /m);
  const parts = sections.map((section) => ({
    title: section.slice(0, section.indexOf('\n')),
    paths: take(linkedPaths(section)),
  }));
  const otherPages = { title: 'Other pages', paths: [] as string[] };
  const inDirectoryIndexes = paths
    .filter((path) => posix.basename(path) === INDEX)
    .flatMap((path) => linkedPaths(pages.get(path) ?? '').map((link) => posix.join(path, '..', link)));
  for (const path of take([...inDirectoryIndexes, ...unlisted])) {
    const countSiblings = (part: typeof otherPages) =>
      part.paths.filter((other) => posix.dirname(other) === posix.dirname(path)).length;
    const part = parts.reduce(
      (best, next) => (countSiblings(next) > countSiblings(best) ? next : best),
      otherPages,
    );
    part.paths.push(path);
  }

  const entry = (path: string) => `- [${pageTitle(pages.get(path) ?? '') ?? path}](${path})`;
  const lines = [...parts, otherPages]
    .filter((part) => part.paths.length > 0)
    .flatMap((part) => ['', `# ${part.title}`, '', ...part.paths.map(entry)]);
  const repositoryLines = [
    '- [Files from the repository]()',
    ...repositoryPaths.map((path) => `  ${entry(path)}`),
  ];
  return ['# Summary', '', `[Contents](${INDEX})`, ...lines, '', '---', '', ...repositoryLines, ''].join(
    '\n',
  );
}
