// Prints a TypeScript module with the reasons and remedies of docs/reference/errors.md.

import { readFileSync } from 'node:fs';

const page = readFileSync(new URL('../../../../docs/reference/errors.md', import.meta.url), 'utf8');
const rows = page.matchAll(/^\| `([A-Z_]+)` \| [A-Z_]+ \| (?:yes|no) \| .* \| (.*) \|$/gm);
const remedies = Object.fromEntries([...rows].map(([, reason, remedy]) => [reason, remedy]));
console.log('// Generated from docs/reference/errors.md. Do not edit.');
console.log(`export const REMEDIES = ${JSON.stringify(remedies, null, 2)};`);
