// Billing months and days, in UTC.

import { decimalPlaces, formatDecimal, parseDecimal, sum } from './decimal';

const DAY_MS = 86_400_000;

export function isMonth(text: string): boolean {
  return /^[1-9]\d{3}-(0[1-9]|1[0-2])$/.test(text);
}

/** `2026-03`. */
export function monthOf(ms: number | bigint): string {
  return new Date(Number(ms)).toISOString().slice(0, 7);
}

/** Returns the start of the month and of the next month, in epoch milliseconds. */
export function monthBounds(month: string): [start: number, end: number] {
  const [year = 0, number = 0] = month.split('-').map(Number);
  return [Date.UTC(year, number - 1), Date.UTC(year, number)];
}

export function daysOf(month: string): string[] {
  const [start, end] = monthBounds(month);
  return Array.from(
    { length: (end - start) / DAY_MS },
    (_, index) => `${month}-${String(index + 1).padStart(2, '0')}`,
  );
}

/** Lists months newest first. The month of `sinceMs` is included even if the browser's clock is behind. */
export function monthsSince(sinceMs: number | bigint, now: number): string[] {
  const months = [monthOf(sinceMs)];
  for (let [, next] = monthBounds(monthOf(sinceMs)); next <= now; [, next] = monthBounds(monthOf(next))) {
    months.unshift(monthOf(next));
  }
  return months;
}

/**
 * Projects the sum linearly to the end of the month. `undefined` if less than a day is metered, which is too
 * little to extrapolate.
 */
export function projectMonthEnd(
  amounts: readonly string[],
  month: string,
  sinceMs: number,
  now: number,
): string | undefined {
  const [start, end] = monthBounds(month);
  const [elapsed, left] = [now - Math.max(start, sinceMs), Math.max(end - now, 0)];
  if (elapsed < DAY_MS) return undefined;
  const spent = sum(amounts);
  return formatDecimal(
    (parseDecimal(spent) * BigInt(elapsed + left)) / BigInt(elapsed),
    decimalPlaces(spent),
  );
}
