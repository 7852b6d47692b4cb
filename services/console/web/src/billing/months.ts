// Months and days of bills, which are in UTC.

import { exact, placesOf, sum, written } from './decimal';

const DAY_MS = 86_400_000;

export function isMonth(text: string): boolean {
  return /^[1-9]\d{3}-(0[1-9]|1[0-2])$/.test(text);
}

/** `2026-03`. */
export function monthOf(ms: number | bigint): string {
  return new Date(Number(ms)).toISOString().slice(0, 7);
}

/** When it begins, and when the next one does. */
export function boundsOf(month: string): [start: number, end: number] {
  const [year = 0, number = 0] = month.split('-').map(Number);
  return [Date.UTC(year, number - 1), Date.UTC(year, number)];
}

export function daysOf(month: string): string[] {
  const [start, end] = boundsOf(month);
  return Array.from(
    { length: (end - start) / DAY_MS },
    (_, at) => `${month}-${String(at + 1).padStart(2, '0')}`,
  );
}

/** The newest first. The first one is there whatever this machine's clock says. */
export function monthsSince(sinceMs: number | bigint, now: number): string[] {
  const months = [monthOf(sinceMs)];
  for (let [, next] = boundsOf(monthOf(sinceMs)); next <= now; [, next] = boundsOf(monthOf(next))) {
    months.unshift(monthOf(next));
  }
  return months;
}

/** What amounts come to at the month's end in a straight line. Undefined: less than a day is metered, which says nothing of a month. */
export function atThisPace(
  amounts: readonly string[],
  month: string,
  sinceMs: number,
  now: number,
): string | undefined {
  const [start, end] = boundsOf(month);
  const [gone, left] = [now - Math.max(start, sinceMs), Math.max(end - now, 0)];
  if (gone < DAY_MS) return undefined;
  const spent = sum(amounts);
  return written((exact(spent) * BigInt(gone + left)) / BigInt(gone), placesOf(spent));
}
