// What keys mean.

const PAGES = { w: '/', s: '/streams', b: '/billing', a: '/access', n: '/node' } as const;

export type KeyAction = 'search' | 'help' | (typeof PAGES)[keyof typeof PAGES];

/** What a key does after the one before it. */
export function actionOf(before: string, key: string): KeyAction | undefined {
  if (before === 'g' && key in PAGES) return PAGES[key as keyof typeof PAGES];
  if (key === '/') return 'search';
  return key === '?' ? 'help' : undefined;
}

/** Whether a key is meant for a field. */
export function isTyping(target: EventTarget | null): boolean {
  return (
    target instanceof HTMLElement && (target.isContentEditable || target.matches('input, textarea, select'))
  );
}
