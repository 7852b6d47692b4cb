import { execFileSync } from 'node:child_process';
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { expect, onTestFinished, test } from 'vitest';
import { collectContent } from './pages';

function createRepository(files: Record<string, string>): string {
  const root = mkdtempSync(join(tmpdir(), 'meridian-manual-'));
  onTestFinished(() => rmSync(root, { recursive: true }));
  for (const [path, text] of Object.entries(files)) {
    mkdirSync(dirname(join(root, path)), { recursive: true });
    writeFileSync(join(root, path), text);
  }
  execFileSync('git', ['init', '--quiet'], { cwd: root });
  execFileSync('git', ['add', '.'], { cwd: root });
  return root;
}

test('links that leave docs/ lead to copies of their targets', () => {
  const root = createRepository({
    'docs/run/a.md': '[tool](../../tool#usage) [module](../../module/)',
    'docs/README.md': '# Manual',
    'tool/README.md': '[code](main.go) [back](../docs/README.md)',
    'tool/main.go': '// ```\n',
    'module/main.tf': 'module {}\n',
  });
  writeFileSync(join(root, 'module/terraform.tfstate'), 'untracked');
  expect(Object.fromEntries(collectContent(root).pages)).toEqual({
    'index.md': '# Manual',
    'run/a.md': '[tool](../repository/tool/index.md#usage) [module](../repository/module.md)',
    'repository/tool/index.md': '[code](main.go.md) [back](../../index.md)',
    'repository/tool/main.go.md': '# `tool/main.go`\n\n````go\n// ```\n````\n',
    'repository/module.md': '# `module`\n\n## `main.tf`\n\n```tf\nmodule {}\n```\n',
  });
});

test('code, URLs and broken links stay as they are', () => {
  const page =
    '`[a](README.md)`\n\n```go\nf[T](README.md)\n```\n\n[b](https://example.com) [c](#top) [d](missing.md)';
  const root = createRepository({ 'docs/README.md': page });
  expect(collectContent(root).pages.get('index.md')).toBe(page);
});
