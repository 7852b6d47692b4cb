// Describes the regions and priority of a stream or tenant, and builds the CLI options that set them.

import {
  type StreamMove,
  StreamMove_State,
  StreamPriority,
  type StreamRegion,
  StreamRegion_State,
} from '../gen/meridian/v1/streams_pb';
import { formatBytes } from '../text/format';

type Regions = readonly Pick<StreamRegion, 'name' | 'state'>[];

/** The values of a form. No regions means no restriction. */
export interface Placement {
  regions: readonly string[];
  priority: StreamPriority;
}

export const DEFAULT_PLACEMENT: Placement = { regions: [], priority: StreamPriority.NORMAL };

export function placementOf(settings?: {
  regions?: { names: string[] } | undefined;
  priority: StreamPriority;
}) {
  return { regions: settings?.regions?.names ?? [], priority: settings?.priority || StreamPriority.NORMAL };
}

export function priorityName(priority: StreamPriority): string {
  return StreamPriority[priority || StreamPriority.NORMAL].toLowerCase();
}

/** Returns the names of the regions in one of `states`. */
export function regionsIn(regions: Regions, ...states: StreamRegion_State[]): string[] {
  return regions.filter(({ state }) => states.includes(state)).map(({ name }) => name);
}

export function activeRegions(regions: Regions): string[] {
  return regionsIn(regions, StreamRegion_State.ACTIVE);
}

/** Whether `region` serves the events. */
export function isStoredIn(regions: Regions, region: string): boolean {
  const storing = regionsIn(regions, StreamRegion_State.ACTIVE, StreamRegion_State.DRAINING);
  return regions.length === 0 || storing.includes(region);
}

const STATE_NOTES: Partial<Record<StreamRegion_State, string>> = {
  [StreamRegion_State.DRAINING]: ' (leaving: waiting until the other regions have its events)',
  [StreamRegion_State.ERASING]: ' (removed: erasing its copy)',
  [StreamRegion_State.ERASED]: ' (removed: copy erased)',
};

export function describeRegions(regions: Regions): string {
  if (regions.length === 0) return 'all regions';
  return regions.map(({ name, state }) => name + (STATE_NOTES[state] ?? '')).join(', ');
}

const MOVE_STATE_NAMES: Partial<Record<StreamMove_State, string>> = {
  [StreamMove_State.QUEUED]: 'queued',
  [StreamMove_State.COPYING]: 'copying',
  [StreamMove_State.SWITCHING]: 'switching',
  [StreamMove_State.CLEANING_UP]: 'deleting the unused copy',
};

export function describeMove(move: StreamMove): string {
  const parts = [
    MOVE_STATE_NAMES[move.state] ?? 'in progress',
    move.totalBytes > 0n && `${formatBytes(move.copiedBytes)} of ${formatBytes(move.totalBytes)}`,
    move.pendingNodes.length > 0 && `unconfirmed nodes: ${move.pendingNodes.join(', ')}`,
    move.joiningRegions.length > 0 && `not yet served in ${move.joiningRegions.join(', ')}`,
    move.waitingFor,
  ];
  return parts.filter(Boolean).join('; ');
}

/** Returns the options for the settings that differ. */
export function placementArgs(before: Placement, after: Placement): string[] {
  const list = ({ regions }: Placement) => [...regions].sort().join(',');
  const regions = after.regions.length === 0 ? ['--all-regions'] : ['--regions', list(after)];
  return [
    ...(list(before) === list(after) ? [] : regions),
    ...(before.priority === after.priority ? [] : ['--priority', priorityName(after.priority)]),
  ];
}
