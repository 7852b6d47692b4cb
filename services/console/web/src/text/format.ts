// Formats numbers, sizes and durations for display.

const COUNT = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 3 });
const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'] as const;

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

/** `336776` → `336,776`. */
export function formatCount(number: number | bigint): string {
  return COUNT.format(number);
}

/** `336776` → `337K`. */
export function formatCompact(number: number | bigint): string {
  return SHORT.format(number);
}

/** `pluralise(2, 'lane')` → `2 lanes`. */
export function pluralise(number: number | bigint, itemName: string, pluralName = `${itemName}s`): string {
  return `${formatCount(number)} ${Number(number) === 1 ? itemName : pluralName}`;
}

/** Uses binary units: `1536` → `1.5 KiB`. */
export function formatBytes(number: number | bigint): string {
  let value = Number(number);
  let unit = 0;
  // A value that would round to 1024.0 moves to the next unit.
  while (value >= 1023.95 && unit < UNITS.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit === 0 ? Math.round(value) : value.toFixed(1)} ${UNITS[unit]}`;
}

/** Uses one or two units: `40 ms`, `1.5 s`, `2 min 30 s`, `3 h 5 min`, `4 d 2 h`. */
export function formatDuration(ms: number | bigint): string {
  const all = Math.max(0, Number(ms));
  if (all < SECOND) return `${Math.round(all)} ms`;
  if (all < 10 * SECOND) return `${(Math.floor(all / 100) / 10).toFixed(1)} s`;
  if (all < MINUTE) return `${Math.floor(all / SECOND)} s`;
  if (all < HOUR) return formatTwoUnits(all, MINUTE, 'min', SECOND, 's');
  if (all < DAY) return formatTwoUnits(all, HOUR, 'h', MINUTE, 'min');
  return formatTwoUnits(all, DAY, 'd', HOUR, 'h');
}

function formatTwoUnits(ms: number, large: number, name: string, small: number, smallName: string): string {
  const rest = Math.floor((ms % large) / small);
  const whole = `${formatCount(Math.floor(ms / large))} ${name}`;
  return rest === 0 ? whole : `${whole} ${rest} ${smallName}`;
}

/** `1234.4` → `1,234 events/s`. Rates below ten keep one decimal. */
export function formatEventRate(perSecond: number): string {
  const digits = perSecond > 0 && perSecond < 10 ? perSecond.toFixed(1) : formatCount(Math.round(perSecond));
  return `${digits} events/s`;
}

export function formatByteRate(perSecond: number): string {
  return `${formatBytes(Math.round(perSecond))}/s`;
}

/** `0.5` → `50%`. */
export function formatPercent(part: number): string {
  return `${Math.round(part * 100)}%`;
}

/** Returns an error message unless `text` is a number that fits a 32-bit field. The server checks its range. */
export function wholeNumberError(text: string): string | undefined {
  return /^\d{1,9}$/.test(text) ? undefined : 'Enter a whole number.';
}
