import { expect, test } from 'vitest';
import { formatCommand, pipedCommand } from './command';

test('quotes any argument safely for a shell', () => {
  expect(formatCommand(['shard', 'move', '--shard', 'us@1/3'])).toBe('meridian shard move --shard us@1/3');
  expect(formatCommand(['grant', 'create', 'user:a@b.c', 'viewer', 'shop/*'])).toBe(
    "meridian grant create user:a@b.c viewer 'shop/*'",
  );
  expect(formatCommand(['x', "it's $(rm)", ''])).toBe(`meridian x 'it'\\''s $(rm)' ''`);
});

test('pipes input to a command unchanged', () => {
  expect(pipedCommand('{"value":"it\'s\\n"}', ['publish', 'orders'])).toBe(
    `printf '%s\\n' '{"value":"it'\\''s\\n"}' | meridian publish orders`,
  );
});
