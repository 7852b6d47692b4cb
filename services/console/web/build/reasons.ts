// A Vite plugin that extracts the remedy for each error reason from the manual, which is generated from the nodes' error table.

import { readFileSync } from 'node:fs';
import type { Plugin } from 'vite';

const MODULE = 'virtual:reasons';
const RESOLVED = `\0${MODULE}`;

/** Maps each reason in the tables of docs/reference/errors.md (first column) to its remedy (last column, `what to do`). */
export function remedies(page: string): Record<string, string> {
  const byReason: Record<string, string> = {};
  for (const line of page.split('\n')) {
    const cells = line.split('|').map((cell) => cell.trim());
    const reason = /^`([A-Z_]+)`$/.exec(cells[1] ?? '')?.[1];
    // The first entry wins: the errors table comes first, and is more detailed than the entry for a link fault of the same name.
    if (reason !== undefined) byReason[reason] ??= (cells.at(-2) ?? '').replaceAll('`', '');
  }
  return byReason;
}

/** Provides the remedies as the module `virtual:reasons`. */
export function reasons(): Plugin {
  const page = new URL('../../../../docs/reference/errors.md', import.meta.url);
  return {
    name: 'meridian-reasons',
    resolveId: (id) => (id === MODULE ? RESOLVED : undefined),
    load(id) {
      if (id !== RESOLVED) return undefined;
      const table = remedies(readFileSync(page, 'utf8'));
      if (Object.keys(table).length === 0)
        this.error('docs/reference/errors.md has no table of error reasons');
      return `export const REMEDIES = ${JSON.stringify(table)};`;
    },
  };
}
