// Describes the home of a home stream, and builds the commands that set it.

import { HomeSegment_Kind, type HomeSettings } from '../gen/meridian/v1/streams_pb';

/** The values of a form. An empty region means that every region writes. */
export type Home = Pick<HomeSettings, 'region' | 'automaticFailover'>;

export const NO_HOME: Home = { region: '', automaticFailover: false };

export const SEGMENT_KINDS: Partial<Record<HomeSegment_Kind, string>> = {
  [HomeSegment_Kind.PLANNED]: 'Ended by a planned move',
  [HomeSegment_Kind.FORCED]: 'Ended by a forced move',
  [HomeSegment_Kind.LATE]: 'Late events',
};

/** Returns the options of `stream create`. */
export function homeArgs({ region, automaticFailover }: Home): string[] {
  return region === '' ? [] : ['--home', region, ...(automaticFailover ? ['--automatic-failover'] : [])];
}

export function moveArgs(name: string, region: string, force: boolean): string[] {
  return ['stream', 'move', name, '--to', region, ...(force ? ['--force'] : [])];
}

/** Explains what a move does to the events. */
export function describeMove(from: string, to: string, isForced: boolean): string {
  return isForced
    ? `Forced move: events that ${to} has not mirrored from ${from} are appended when they arrive, and are marked as late. They are lost if ${from} never returns.`
    : `Planned move: publishing pauses until ${to} has all events from ${from}. No events are lost.`;
}
