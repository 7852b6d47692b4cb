// Installs the package in an empty project, and runs the guide's first example as ESM and as CommonJS.

import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import { EXAMPLES } from './gen/index.js';
import { PACKAGE_DIR, start, startCluster, tempDir } from './support.js';

test('the package works in an empty project', async (t) => {
  const [dir, { env }] = [tempDir(t), await startCluster(t)];
  const succeed = async (cwd: string, command: string, ...args: string[]) => {
    const run = start(command, args, { cwd, env });
    assert.equal(await run.exited, 0, run.stdout + run.stderr);
    return run.stdout;
  };
  const tarball = (await succeed(PACKAGE_DIR, 'npm', 'pack', '--loglevel=error', '--pack-destination', dir)).trim();
  writeFileSync(join(dir, 'package.json'), '{}');
  await succeed(dir, 'npm', 'install', '--ignore-scripts', '--no-audit', '--no-fund', `./${tarball}`);

  const { source, output } = EXAMPLES[0]!;
  const [imports, ...body] = source.split('\n');
  writeFileSync(join(dir, 'first.mts'), source);
  writeFileSync(join(dir, 'first.cts'), `${imports!}\nvoid (async () => {${body.join('\n')}})();\n`);
  // This also checks the package's declarations, without its optional dependency.
  const tools = join(PACKAGE_DIR, 'node_modules');
  const options = [
    '--strict',
    '--module',
    'node16',
    '--target',
    'es2022',
    '--typeRoots',
    join(tools, '@types'),
    '--types',
    'node',
  ];
  await succeed(dir, join(tools, '.bin/tsc'), ...options, 'first.mts', 'first.cts');
  for (const file of ['first.mjs', 'first.cjs']) assert.equal(await succeed(dir, process.execPath, file), output);
});
