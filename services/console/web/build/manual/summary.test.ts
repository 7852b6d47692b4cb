import { expect, test } from 'vitest';
import { summary } from './summary';

test('the navigation follows the index, and includes the pages that the index omits', () => {
  const pages = new Map([
    [
      'index.md',
      '# Manual\n\n## Run\n\n[b](run/b.md#top), [again](run/b.md)\n\n## Code\n\n[code](code/index.md), [API](repository/api.md)',
    ],
    ['run/a.md', '# A'],
    ['run/b.md', '# B'],
    ['code/index.md', '# Code\n\n[z](z.md), [y](y.md), [b](../run/b.md)'],
    ['code/y.md', '# Y'],
    ['code/z.md', '# Z'],
    ['new/page.md', 'No title'],
    ['repository/api.md', '# API'],
  ]);
  expect(summary(pages).split('\n').filter(Boolean)).toEqual([
    '# Summary',
    '[Contents](index.md)',
    '# Run',
    '- [B](run/b.md)',
    '- [A](run/a.md)',
    '# Code',
    '- [Code](code/index.md)',
    '- [Z](code/z.md)',
    '- [Y](code/y.md)',
    '# Other pages',
    '- [new/page.md](new/page.md)',
    '---',
    '- [Files from the repository]()',
    '  - [API](repository/api.md)',
  ]);
});
