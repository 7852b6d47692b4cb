// Exact arithmetic on amounts, which nodes send as decimal strings. No floats are used.

/** Decimal places of the fixed-point representation, more than any amount has. */
const SCALE = 28;
const DECIMAL = /^(-?)(\d+)(?:\.(\d+))?$/;

/** Parses an amount as a fixed-point integer with `SCALE` places. Invalid text yields 0. */
export function parseDecimal(text: string): bigint {
  const [, sign = '', whole = '0', fraction = ''] = DECIMAL.exec(text) ?? [];
  return BigInt(sign + whole + fraction.padEnd(SCALE, '0').slice(0, SCALE));
}

export function decimalPlaces(text: string): number {
  return DECIMAL.exec(text)?.[3]?.length ?? 0;
}

/** Formats a fixed-point integer with `places` decimals, rounding halves away from zero. */
export function formatDecimal(value: bigint, places: number): string {
  const kept = Math.min(places, SCALE);
  const step = 10n ** BigInt(SCALE - kept);
  const rounded = ((value < 0n ? -value : value) + step / 2n) / step;
  const digits = String(rounded).padStart(kept + 1, '0');
  const point = digits.length - kept;
  return `${value < 0n && rounded > 0n ? '-' : ''}${digits.slice(0, point)}${kept > 0 ? '.' : ''}${digits.slice(point)}`;
}

/** Adds amounts. The result has as many decimals as the most precise of them. */
export function sum(amounts: readonly string[]): string {
  const places = amounts.reduce((max, amount) => Math.max(max, decimalPlaces(amount)), 0);
  return formatDecimal(
    amounts.reduce((all, amount) => all + parseDecimal(amount), 0n),
    places,
  );
}

/** `-1234.50` → `-1,234.50`. */
export function groupDigits(text: string): string {
  return DECIMAL.test(text) ? text.replace(/\d+/, (whole) => whole.replace(/\B(?=(\d{3})+$)/g, ',')) : text;
}

/** `1,234.50 EUR`. */
export function formatMoney(amount: string, currency: string): string {
  return `${groupDigits(amount)} ${currency}`.trim();
}

/** Rounds down to a whole per cent, so 100 means fully reached. `undefined` if `whole` is not positive. */
export function percentage(part: bigint, whole: bigint): bigint | undefined {
  return whole > 0n ? (part * 100n) / whole : undefined;
}
