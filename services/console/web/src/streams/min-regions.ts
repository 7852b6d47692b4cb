// Parses and formats the minimum number of regions for acknowledgement, and builds its CLI argument.

import { pluralise, wholeNumberError } from '../text/format';

/** Returns an error message if the number is invalid. Empty input is valid. */
export function minRegionsError(text: string): string | undefined {
  return wholeNumberError(text.trim() || '0');
}

/** Parses valid input. 0 lets publishers decide. */
export function parseMinRegions(text: string): number {
  return Number(text);
}

/** Formats the setting for an input field. */
export function minRegionsText(regions = 0): string {
  return regions === 0 ? '' : String(regions);
}

/** Returns the CLI arguments that change `before` into `after`. */
export function minRegionsArgs(before = 0, after = 0): string[] {
  return before === after ? [] : ['--min-regions', String(after)];
}

/** For example `after 2 regions have stored the event on disk`. `undefined` if publishers decide. */
export function describeMinRegions(regions = 0): string | undefined {
  return regions === 0
    ? undefined
    : `after ${pluralise(regions, 'region')} ${regions === 1 ? 'has' : 'have'} stored the event on disk`;
}
