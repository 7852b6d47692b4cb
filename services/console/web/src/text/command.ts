// Formats CLI commands for pasting into a shell.

const SHELL_SAFE = /^[\w@%+=:,./-]+$/;

/** `['node', 'drain', '3']` → `meridian node drain 3`. Arguments are quoted where necessary. */
export function formatCommand(args: readonly string[]): string {
  return ['meridian', ...args.map(quoted)].join(' ');
}

/** Formats a command with a line piped to it. Uses `printf`, because `echo` may interpret backslashes. */
export function pipedCommand(line: string, args: readonly string[]): string {
  return `printf '%s\\n' ${quoted(line)} | ${formatCommand(args)}`;
}

function quoted(word: string): string {
  return SHELL_SAFE.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`;
}
