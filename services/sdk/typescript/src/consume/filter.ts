// Validates filters, and reports the events on which a node could not evaluate one.

import { asMeridianError, explainUnimplemented, type Logger, settingsError } from '../errors.js';
import { formatLane, type Lane, laneOf } from '../event.js';
import type { FilterFailure as FailureMessage } from '../gen/meridian/v1/events_pb.js';
import { GroupService } from '../gen/meridian/v1/groups_pb.js';
import type { Cluster, Node } from '../net/cluster.js';
import { now } from '../time.js';

const WARNING_INTERVAL_MS = 60_000;

/** Events that were not delivered because the filter could not be evaluated on them. */
export interface FilterFailure {
  readonly lane: Lane;
  readonly offsets: readonly bigint[];
  /** Why the first event could not be evaluated. */
  readonly reason: string;
}

/** The options for reading only some events. */
export interface FilterOptions {
  /**
   * A CEL expression that events must match, such as `headers.type == "refund"`. A cursor does not record it. A new
   * group stores it, and an existing group must have the same one. A member without it uses the group's filter.
   */
  filter?: string | undefined;
  /** Called before the position passes such events, and replaces the warning. If it throws, reading ends. */
  onFilterFailure?: ((failure: FilterFailure) => void | Promise<void>) | undefined;
}

/** Validates the option `filter`, which may come from untyped code. */
export function filterOf({ filter }: { filter?: unknown } = {}): string | undefined {
  if (filter === undefined || typeof filter === 'string') return filter;
  throw settingsError(`invalid filter of type ${typeof filter}: expected a CEL expression as a string`);
}

/** Must precede a request that gives a group or queue a filter, because an old node would ignore that filter. */
export async function checkFilter(
  cluster: Cluster,
  node: Node,
  filter: string | undefined,
  signal?: AbortSignal,
  timeoutMs?: number,
): Promise<void> {
  if (!filter) return;
  await cluster
    .attempt(node, GroupService.method.checkFilter, { filter }, signal, timeoutMs)
    .catch((error: unknown) => {
      throw signal?.aborted ? error : explainUnimplemented(asMeridianError(error), 'filters');
    });
}

export class FilterFailureHandler {
  #count = 0;
  #warnedAt = -Infinity;

  constructor(
    private readonly stream: string,
    private readonly options: FilterOptions,
    private readonly logger: Logger,
  ) {}

  async handle({ lane, offsets, reason }: FailureMessage): Promise<void> {
    const failure = { lane: laneOf(lane), offsets, reason };
    if (this.options.onFilterFailure) return this.options.onFilterFailure(failure);
    this.#count += offsets.length;
    if (now() - this.#warnedAt < WARNING_INTERVAL_MS) return;
    this.#warnedAt = now();
    this.logger.warn(
      `cannot evaluate the filter on offset ${offsets[0] ?? ''} of lane ${formatLane(failure.lane)} of stream ` +
        `${this.stream}: ${reason}; undelivered events so far: ${this.#count}; set onFilterFailure to see each one`,
    );
  }
}
