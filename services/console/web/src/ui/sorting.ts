// Compares table values, and converts the sort order to and from URL syntax.

export type SortValue = string | number | bigint | undefined;

interface ColumnSort {
  id: string;
  desc: boolean;
}

/** Parses `name` as ascending and `-name` as descending. */
export function parseSort(sort: string | undefined): ColumnSort[] {
  if (sort === undefined || sort === '' || sort === '-') return [];
  return sort.startsWith('-') ? [{ id: sort.slice(1), desc: true }] : [{ id: sort, desc: false }];
}

export function formatSort(sorting: readonly ColumnSort[]): string | undefined {
  const [first] = sorting;
  return first === undefined ? undefined : `${first.desc ? '-' : ''}${first.id}`;
}

const NAMES = new Intl.Collator('en', { numeric: true });

/** Sorts strings naturally (`node-10` after `node-9`), and numbers and bigints by value. */
export function compare(a: SortValue, b: SortValue): number {
  if (typeof a === 'string' && typeof b === 'string') return NAMES.compare(a, b);
  if (a === undefined || b === undefined) return Number(a === undefined) - Number(b === undefined);
  return a < b ? -1 : a > b ? 1 : 0;
}
