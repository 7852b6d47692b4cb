// Parses a node.toml into searchable rows, one per setting.

export interface Setting {
  /** For example `limits` or `cluster.nodes`. Empty for top-level settings. */
  section: string;
  /** The line number, which distinguishes settings with the same name. */
  line: number;
  name: string;
  value: string;
}

/** Parses TOML as a node writes it: one section or setting per line, except for multi-line lists. */
export function parseSettings(toml: string): Setting[] {
  const results: Setting[] = [];
  const tableCounts = new Map<string, number>();
  let section = '';
  let open: Setting | undefined;
  for (const [line, text] of toml.split('\n').entries()) {
    const trimmed = text.trim();
    if (open !== undefined) {
      open.value += ` ${trimmed}`;
      if (isBalanced(open.value)) open = undefined;
      continue;
    }
    const head = /^\[+([^\]]+)\]+$/.exec(trimmed);
    const setting = /^([\w.-]+)\s*=\s*(.+)$/.exec(trimmed);
    if (head !== null) {
      section = head[1] ?? '';
      // Number the tables of an array, whose keys repeat.
      if (trimmed.startsWith('[[')) {
        const index = tableCounts.get(section) ?? 0;
        tableCounts.set(section, index + 1);
        section += `[${index}]`;
      }
    } else if (setting !== null) {
      const row = { section, line, name: setting[1] ?? '', value: setting[2] ?? '' };
      results.push(row);
      if (!isBalanced(row.value)) open = row;
    }
  }
  return results;
}

/** Whether all brackets outside strings are closed. */
function isBalanced(value: string): boolean {
  const bare = value.replace(/"(?:\\.|[^"\\])*"|'[^']*'/g, '');
  return (bare.match(/[[{]/g)?.length ?? 0) <= (bare.match(/[\]}]/g)?.length ?? 0);
}
