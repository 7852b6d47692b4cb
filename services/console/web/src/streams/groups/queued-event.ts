// Parses event positions and describes a queued event's state, as `meridian queue explain` does.

import type { MessageInitShape } from '@bufbuild/protobuf';
import type { Region } from '../../gen/meridian/v1/cluster_pb';
import type { LaneSchema } from '../../gen/meridian/v1/common_pb';
import {
  GetQueuedEventResponse_State as At,
  type GetQueuedEventResponse,
} from '../../gen/meridian/v1/queues_pb';
import { formatCount, formatDuration } from '../../text/format';
import type { Tone } from '../../ui/status-badge';

/** Identifies an event. Offsets are counted per partition and origin region. */
export interface EventPosition {
  partition: number;
  /** The origin region's name or ID. */
  region: string;
  /** The region's incarnation, which increases with each restore. */
  incarnation: number;
  offset: bigint;
}

const POSITION_PATTERN = /^(\d{1,9})\/([\w.-]+)(?:@(\d{1,5}))?\/(\d{1,19})$/;

/** Parses `3/us/17`, or an event copied as JSON. For a dead letter, returns the original event's position. */
export function parsePosition(text: string): EventPosition | undefined {
  const input = text.trim();
  if (input.startsWith('{')) return positionFromJson(input);
  const [, partition, region, incarnation = '1', offset] = POSITION_PATTERN.exec(input) ?? [];
  if (partition === undefined || region === undefined || offset === undefined) return undefined;
  return { partition: Number(partition), region, incarnation: Number(incarnation), offset: BigInt(offset) };
}

function positionFromJson(text: string): EventPosition | undefined {
  let row: Record<string, unknown>;
  try {
    row = JSON.parse(text);
  } catch {
    return undefined;
  }
  const input = (name: string) => headerOf(row.headers, name);
  const [, partition, region, incarnation] = input('meridian-dead-lane')?.split('/') ?? [];
  const before = parsePosition(`${partition}/${region}@${incarnation}/${input('meridian-dead-offset')}`);
  return before ?? parsePosition(`${row.partition}/${row.origin}@${row.incarnation ?? 1}/${row.offset}`);
}

function headerOf(headers: unknown, name: string): string | undefined {
  if (!Array.isArray(headers)) return undefined;
  const value = headers.findLast((header) => header?.name === name)?.value;
  return typeof value === 'string' ? value : undefined;
}

/** Formats a position in the syntax that `parsePosition` and the CLI accept. */
export function formatPosition({ partition, region, incarnation, offset }: EventPosition): string {
  return `${partition}/${incarnation === 1 ? region : `${region}@${incarnation}`}/${offset}`;
}

/** Returns the position's lane, or `undefined` if the region does not exist. */
export function laneOf(
  { partition, region, incarnation }: EventPosition,
  regions: readonly Pick<Region, 'id' | 'name'>[],
): MessageInitShape<typeof LaneSchema> | undefined {
  const results =
    regions.find(({ name }) => name === region) ?? regions.find(({ id }) => String(id) === region);
  return results && { partition, origin: { region: results.id, incarnation } };
}

type QueuedEventStatus = Pick<
  GetQueuedEventResponse,
  'state' | 'worker' | 'untilMs' | 'tries' | 'reason' | 'behind' | 'behindLane'
>;

/** Describes the event's state and its cause in one sentence. */
export function describeQueuedEvent(
  response: QueuedEventStatus,
  nameOf: (region: number) => string,
  now: number,
): { tone: Tone; text: string } {
  const { state, worker, untilMs, tries } = response;
  const left = Number(untilMs) - now;
  const until = left > 0 ? `in ${formatDuration(left)}` : 'at any moment';
  const failed = failedText(response);
  switch (state) {
    case At.WAITING:
      return { tone: 'busy', text: `Waiting for a worker${failed && `: ${failed}`}.` };
    case At.LEASED: {
      const workerName = worker === '' ? 'a worker' : worker;
      return {
        tone: 'busy',
        text: `Leased to ${workerName} for attempt ${formatCount(tries)}. The lease expires ${until}.`,
      };
    }
    case At.DELAYED:
      return tries === 0
        ? { tone: 'busy', text: `Delayed. The first delivery is due ${until}.` }
        : { tone: 'busy', text: `The next attempt is due ${until}: ${failed}.` };
    case At.BEHIND_KEY:
      return {
        tone: 'busy',
        text: `Waiting for ${describeBlocker(response, nameOf)}, which has the same key and is not yet acknowledged.`,
      };
    case At.DONE:
      return { tone: 'good', text: 'Acknowledged. The event will not be redelivered.' };
    case At.DEAD:
      return { tone: 'bad', text: `In the dead-letter queue${failed && `: ${failed}`}.` };
    case At.LOST:
      return { tone: 'bad', text: `Lost: ${response.reason}.` };
    case At.NO_EVENT:
      return { tone: 'good', text: `Not delivered: ${response.reason}.` };
    case At.BEHIND_TRANSACTION:
      return { tone: 'busy', text: 'Waiting for an open transaction to end.' };
    default:
      return { tone: 'unknown', text: 'The node reported a state that this console does not recognise.' };
  }
}

/** For example `3 attempts failed (last reason: no mail)`. Without attempts, returns only the reason. */
function failedText({ tries, reason }: QueuedEventStatus): string {
  if (tries === 0) return reason;
  const why = reason === '' ? ' (no reason given)' : ` (${tries === 1 ? '' : 'last '}reason: ${reason})`;
  return `${tries === 1 ? '1 attempt' : `${formatCount(tries)} attempts`} failed${why}`;
}

function describeBlocker(
  { behind, behindLane }: QueuedEventStatus,
  nameOf: (region: number) => string,
): string {
  const { partition, origin } = behindLane ?? {};
  if (behind === undefined || partition === undefined || origin === undefined) return 'an earlier event';
  const { region, incarnation } = origin;
  return `event ${formatPosition({ partition, region: nameOf(region), incarnation, offset: behind })}`;
}
