// Compares two texts line by line.

/** Unchanged lines that are shown before and after a change. */
const CONTEXT_LINES = 3;
/** Maximum size of the comparison table. Beyond it, the changed region is shown as replaced. */
const MAX_TABLE_CELLS = 4_000_000;

/** Consecutive lines of one kind. `skipped` lines are unchanged, and far from any change. */
export interface DiffBlock {
  kind: 'unchanged' | 'removed' | 'added' | 'skipped';
  lines: string[];
}

export function diffLines(before: readonly string[], after: readonly string[]): DiffBlock[] {
  const shorter = Math.min(before.length, after.length);
  let start = 0;
  while (start < shorter && before[start] === after[start]) start += 1;
  let end = 0;
  while (end < shorter - start && before.at(-1 - end) === after.at(-1 - end)) end += 1;
  const removed = before.slice(start, before.length - end);
  const added = after.slice(start, after.length - end);

  const blocks: DiffBlock[] = [];
  const push = (kind: DiffBlock['kind'], line = '') => {
    const last = blocks.at(-1);
    if (last?.kind === kind) last.lines.push(line);
    else blocks.push({ kind, lines: [line] });
  };
  for (const line of before.slice(0, start)) push('unchanged', line);
  const common = commonLengths(removed, added);
  for (let i = 0, j = 0; i < removed.length || j < added.length;) {
    if (removed[i] === added[j]) {
      push('unchanged', removed[i++]);
      j += 1;
    } else if (j === added.length || (i < removed.length && common(i + 1, j) >= common(i, j + 1))) {
      push('removed', removed[i++]);
    } else push('added', added[j++]);
  }
  for (const line of before.slice(before.length - end)) push('unchanged', line);
  return blocks.flatMap((block, index) => skipDistantLines(block, index === 0, index === blocks.length - 1));
}

/** Returns the length of the longest common subsequence of the lines from `i` and `j` on, or 0 for large inputs. */
function commonLengths(left: readonly string[], right: readonly string[]): (i: number, j: number) => number {
  const width = right.length + 1;
  if (left.length * width > MAX_TABLE_CELLS) return () => 0;
  const table = new Uint16Array(left.length * width);
  const at = (i: number, j: number) => table[i * width + j] ?? 0;
  for (let i = left.length - 1; i >= 0; i -= 1) {
    for (let j = right.length - 1; j >= 0; j -= 1) {
      table[i * width + j] =
        left[i] === right[j] ? at(i + 1, j + 1) + 1 : Math.max(at(i + 1, j), at(i, j + 1));
    }
  }
  return at;
}

function skipDistantLines(block: DiffBlock, isFirst: boolean, isLast: boolean): DiffBlock[] {
  const { kind, lines } = block;
  const from = isFirst ? 0 : CONTEXT_LINES;
  const to = lines.length - (isLast ? 0 : CONTEXT_LINES);
  if (kind !== 'unchanged' || to - from <= CONTEXT_LINES) return [block];
  const parts: DiffBlock[] = [
    { kind, lines: lines.slice(0, from) },
    { kind: 'skipped', lines: lines.slice(from, to) },
    { kind, lines: lines.slice(to) },
  ];
  return parts.filter((part) => part.lines.length > 0);
}
