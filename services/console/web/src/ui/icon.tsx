// SVG icons. They accompany text and never replace it.

const PATHS = {
  good: 'M3 8.5l3.2 3.2L13 4.8',
  busy: 'M13.5 8A5.5 5.5 0 1 1 8 2.5M8 2.5l2.6-1.6M8 2.5l2.6 1.9',
  bad: 'M8 2L15 14H1L8 2zM8 6.5v3.4M8 11.7v.6',
  unknown: 'M5.8 6a2.3 2.3 0 1 1 3.3 2.1c-.7.4-1.1.8-1.1 1.7M8 12v.5M8 1a7 7 0 1 0 0 14A7 7 0 0 0 8 1z',
  quiet: 'M3 8h10',
  copy: 'M5.5 5.5V2.5h8v8h-3M2.5 5.5h8v8h-8z',
  search: 'M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.3 10.3l3.7 3.7',
  close: 'M3.5 3.5l9 9M12.5 3.5l-9 9',
  up: 'M4 10l4-4 4 4',
  down: 'M4 6l4 4 4-4',
} as const;

export type IconName = keyof typeof PATHS;

export function Icon({ name }: { name: IconName }) {
  return (
    <svg className="icon" viewBox="0 0 16 16" aria-hidden="true" focusable="false">
      <path d={PATHS[name]} />
    </svg>
  );
}
