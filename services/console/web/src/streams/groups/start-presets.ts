import type { StartPreset } from '../events/from-field';

/** The start positions offered by the group dialogs. */
export const GROUP_START_PRESETS: readonly StartPreset[] = [
  ['start', 'Earliest event'],
  ['end', 'Now (skip existing events)'],
  ['-1h', '1 hour ago'],
  ['-1d', '1 day ago'],
];
