// Parsers for untrusted URL search parameters. Invalid values become `undefined`.

/** Parses a non-empty string. The router decodes `?q=123` as a number, which is converted back. */
export function textParam(value: unknown): string | undefined {
  if (typeof value === 'number' || typeof value === 'boolean') return String(value);
  return typeof value === 'string' && value !== '' ? value : undefined;
}

export function positiveIntParam(value: unknown): number | undefined {
  const number = typeof value === 'string' && /^\d+$/.test(value) ? Number(value) : value;
  return typeof number === 'number' && Number.isSafeInteger(number) && number > 0 ? number : undefined;
}

/** Returns the value if it is one of `choices`. */
export function enumParam<const Choice extends string>(
  value: unknown,
  choices: readonly Choice[],
): Choice | undefined {
  return choices.find((word) => word === value);
}

/** Parses a flag. False becomes `undefined`, to keep URLs short. */
export function flagParam(value: unknown): true | undefined {
  return value === true || value === 'true' || value === 1 ? true : undefined;
}
