// Extracts the guide's examples to test/gen, where they are compiled with the tests. A `text` block that follows an
// example is its expected output.

import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';

const guide = readFileSync(new URL('../../../../docs/develop/typescript.md', import.meta.url), 'utf8');
const dir = new URL('../test/gen/', import.meta.url);
mkdirSync(dir, { recursive: true });
const examples = [...guide.matchAll(/^```ts\n([^]*?)^```\n(?:\n```text\n([^]*?)^```)?/gm)];
const index = examples.map(([, source, output = ''], number) => {
  writeFileSync(new URL(`example${number}.ts`, dir), source);
  return { file: `example${number}.js`, source, output };
});
writeFileSync(new URL('index.ts', dir), `export const EXAMPLES = ${JSON.stringify(index, null, 2)};\n`);
