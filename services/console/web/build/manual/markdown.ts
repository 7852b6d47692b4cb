// Reads and rewrites the links and titles of Markdown pages.

/** Matches a fenced code block, inline code, or the `](target` of a link. Only the last has a group. */
const CODE_OR_LINK = /^ *```[\s\S]*?^ *```|`[^`]*`|\]\(([^)\s]+)/gm;
const URL_SCHEME = /^[a-z][a-z0-9+.-]*:/;

/** Replaces the path of each relative link, and keeps its fragment. */
export function rewriteLinks(page: string, rewrite: (path: string) => string): string {
  return page.replace(CODE_OR_LINK, (match, target: string | undefined) => {
    if (target === undefined || URL_SCHEME.test(target)) return match;
    const [path = ''] = target.split('#');
    return path === '' ? match : `](${rewrite(path)}${target.slice(path.length)}`;
  });
}

export function linkedPaths(page: string): string[] {
  const paths: string[] = [];
  rewriteLinks(page, (path) => {
    paths.push(path);
    return path;
  });
  return paths;
}

export function pageTitle(page: string): string | undefined {
  return /^# (.+)$/m.exec(page)?.[1];
}

export function codeBlock(text: string, language: string): string {
  const longestRun = Math.max(2, ...(text.match(/`+/g) ?? []).map((run) => run.length));
  const fence = '`'.repeat(longestRun + 1);
  return `${fence}${language}\n${text.trimEnd()}\n${fence}\n`;
}
