/** Whether every word of the search occurs in the texts, ignoring case. */
export function matchesSearch(search: string | undefined, searchTexts: readonly string[]): boolean {
  const all = searchTexts.join(' ').toLowerCase();
  return (search ?? '')
    .toLowerCase()
    .split(/\s+/)
    .every((word) => all.includes(word));
}
