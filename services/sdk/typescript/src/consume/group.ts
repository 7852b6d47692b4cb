// Implements the API and the event loop of a consumer group member.

import { closedError, hasReason, inRange, MeridianError, messageOf, settingsError, unreachable } from '../errors.js';
import { type ConsumedEvent, laneOf } from '../event.js';
import { laneKey, partitionOf, Position } from '../format/position.js';
import { GroupScope } from '../gen/meridian/v1/groups_pb.js';
import type { Cluster } from '../net/cluster.js';
import { type TimeoutOptions, withDeadline } from '../net/deadline.js';
import type { Task } from '../tasks.js';
import { DAY_MS, now, onAbort, sleep, Timer, yieldIfBusy } from '../time.js';
import { Deserializer } from '../typed/registry.js';
import type { Held } from './assignment.js';
import { EventReader } from './event-reader.js';
import { filterOf } from './filter.js';
import type { GapError } from './gap.js';
import { Membership } from './membership.js';
import { Reader, type ReadOptions, startOf } from './subscription.js';

const SCOPES = new Map([
  [undefined, GroupScope.UNSPECIFIED],
  ['region', GroupScope.REGION],
  ['global', GroupScope.GLOBAL],
]);
/** Time limit for the commit before a rebalance, and for committing and leaving at the end. */
const HANDOVER_TIMEOUT_MS = 10_000;

/** A rebalance callback. It runs between two events, and may commit. */
export type RebalanceHook = (partitions: number[]) => void | Promise<void>;

/** Options of {@link Client.groupConsumer}. */
export interface GroupOptions<V = Buffer> extends ReadOptions<V> {
  /** A name that survives restarts, such as the pod name. It enables static membership. */
  instance?: string | undefined;
  /** A regional group is separate in each region. The default is the group's scope, or `region` for a new group. */
  scope?: 'region' | 'global' | undefined;
  /** Time without a heartbeat after which the member loses its partitions. The default is 10 s. */
  sessionTimeoutMs?: number | undefined;
  /** Time limit for one event, after which the member loses its partitions. The default is 5 minutes. */
  maxHandlingMs?: number | undefined;
  /** The auto-commit interval. The default is 5 s. */
  commitIntervalMs?: number | undefined;
  /** Disables auto-commit. Call {@link GroupConsumer.commit} instead. */
  manualCommit?: boolean | undefined;
  /** Called before the events of new partitions are delivered. */
  onAssigned?: RebalanceHook | undefined;
  /** Called before partitions move to other members, also when the loop ends. With `manualCommit`, commit here. */
  onRevoked?: RebalanceHook | undefined;
  /** Called with partitions that other members may already own. Their uncommitted events are redelivered. */
  onLost?: RebalanceHook | undefined;
}

/** An event delivered to a group member. */
export interface GroupEvent<V = Buffer> extends ConsumedEvent<V> {
  /** Whether the event may already have been processed, for example by a member that crashed. */
  readonly mayBeRepeated: boolean;
}

/**
 * A member of a consumer group. It joins at its first read, and commits and leaves when its loop ends or it is closed.
 * An event counts as processed when the loop asks for the next one, so an event whose iteration throws is redelivered.
 * Adapters that read ahead, such as `Readable.from`, would therefore commit events that are not yet processed.
 */
export class GroupConsumer<V = Buffer> extends EventReader<GroupEvent<V>> {
  readonly #reader: Reader<V>;
  readonly #membership: Membership;
  readonly #commitIntervalMs: number;
  readonly #maxHandlingMs: number;
  /** The partitions that the application knows of. Only these are read. */
  #announced: Held[] = [];
  /** Aborts the current subscription when the assignment or a pause changes. */
  #reading = new AbortController();
  /** The time since which the application has its current event, or has not asked for an available one. */
  #busySince: number | undefined;
  /** A member whose loop ended at a gap has left without being closed. Its next read joins again. */
  #hasLeft = false;

  /** @internal */
  constructor(
    private readonly cluster: Cluster,
    stream: string,
    private readonly group: string,
    private readonly options: GroupOptions<V>,
    track: (task: Task) => void,
  ) {
    super({ kind: 'group consumer', logger: cluster.logger, signal: options.signal, track });
    const scope = SCOPES.get(options.scope);
    if (scope === undefined) throw settingsError(`invalid scope ${String(options.scope)}: expected region or global`);
    const identity = {
      stream: cluster.ref(stream),
      group,
      instance: options.instance,
      scope,
      start: { from: startOf(options.from) },
      filter: filterOf(options),
    };
    const sessionMs = inRange('sessionTimeoutMs', options.sessionTimeoutMs ?? 10_000, 1000, 30 * 60_000);
    this.#commitIntervalMs = inRange('commitIntervalMs', options.commitIntervalMs ?? 5000, 1, DAY_MS);
    this.#maxHandlingMs = inRange('maxHandlingMs', options.maxHandlingMs ?? 300_000, 1, 365 * DAY_MS);
    this.#reader = new Reader(cluster, stream, options, Deserializer.of(cluster, stream, options));
    this.#membership = new Membership(cluster, identity, sessionMs, () => this.#reading.abort());
  }

  /** The partitions that are assigned to this member. */
  get partitions(): number[] {
    return this.#announced.map(({ partition }) => partition);
  }

  /** Commits all delivered events, including the current one. It fails with `PARTITIONS_LOST` if others now own some. */
  async commit(options?: TimeoutOptions): Promise<void> {
    for (const held of this.#announced) {
      for (const lane of held.lanes.values()) if (lane.delivered > lane.processed) lane.processed = lane.delivered;
    }
    this.#checkNotLost(await this.#commit(options));
  }

  /** Commits a delivered event and the earlier ones of its lane, but no later one. It can fail with `PARTITIONS_LOST`. */
  async commitEvent({ lane, offset }: Pick<ConsumedEvent, 'lane' | 'offset'>, options?: TimeoutOptions): Promise<void> {
    const { assignment } = this.#membership;
    const held = this.#announced.find(({ partition }) => partition === lane.partition);
    if (held) assignment.markProcessed(held, lane, offset);
    await this.#commit(options);
    this.#checkNotLost(assignment.isCommitted(lane, offset) ? [] : [lane.partition]);
  }

  /**
   * Stops delivery from these partitions, or from all that the member has now. They stay assigned, and a pause ends if
   * its partition is revoked. Keep reading meanwhile, because rebalances happen during reads.
   */
  pause(partitions?: readonly number[]): void {
    this.#setPause(partitions, 'partition');
  }

  /** Like {@link pause}, but also holds back the partitions that can share keys with these after partitions were added. */
  pauseInKeyOrder(partitions?: readonly number[]): void {
    this.#setPause(partitions, 'keys');
  }

  /** Resumes delivery from these partitions, or from all. */
  resume(partitions?: readonly number[]): void {
    this.#setPause(partitions, undefined);
  }

  #setPause(partitions: readonly number[] | undefined, pause: Held['pause']): void {
    for (const held of this.#announced) {
      if (held.pause === pause || partitions?.includes(held.partition) === false) continue;
      held.pause = pause;
      this.#reading.abort();
    }
  }

  /** Commits the processed events, and returns the partitions that are lost. */
  async #commit(options: TimeoutOptions | undefined): Promise<number[]> {
    if (this.isClosed) throw closedError('group consumer');
    if (this.#hasLeft) {
      throw new MeridianError(
        'PARTITIONS_LOST',
        `this member has left group ${this.group}; read again before you commit`,
      );
    }
    return withDeadline('commit', options, ({ signal }) => this.#membership.commit(this.#announced, signal));
  }

  #checkNotLost(lost: number[]): void {
    if (lost.length === 0) return;
    const message = `this member no longer owns partitions ${lost.join(', ')}; their uncommitted events are redelivered`;
    throw new MeridianError('PARTITIONS_LOST', message);
  }

  /** @internal */
  protected async *events(stop: AbortSignal): AsyncGenerator<GroupEvent<V> | GapError, void> {
    this.#reader.gaps.throwIfStopped();
    this.#hasLeft = false;
    onAbort(stop, () => this.#reading.abort());
    const left = new AbortController();
    const heartbeats = this.#membership.run(left.signal, this.#reader.retryTimeoutMs);
    void this.#autoCommit(left.signal);
    void this.#watchHandling(left.signal);
    try {
      while (!stop.aborted) {
        const { signal } = (this.#reading = new AbortController());
        await this.#rebalance();
        if (this.#membership.failure) throw this.#membership.failure;
        const readable = this.#membership.assignment.readable(this.#announced);
        if (readable.length === 0) await sleep(DAY_MS, signal);
        else if (!signal.aborted) yield* this.#read(readable, signal);
      }
    } finally {
      try {
        await this.#handOver(this.#announced.filter((held) => this.#membership.assignment.owns(held)));
      } finally {
        [this.#announced, this.#busySince, this.#hasLeft] = [[], undefined, true];
        left.abort();
        await heartbeats;
        if (!this.#membership.failure) await this.#tryTo('leave', (signal) => this.#membership.leave(signal));
        this.#membership.reset();
      }
    }
  }

  /** Yields the events of some partitions until the signal aborts. */
  async *#read(readable: Held[], signal: AbortSignal): AsyncGenerator<GroupEvent<V> | GapError, void> {
    const { assignment } = this.#membership;
    const partitions = new Map(readable.map((held) => [held.partition, held]));
    const select = () => ({
      from: { case: 'cursor', value: assignment.delivered(readable).encode() } as const,
      streamId: assignment.streamId,
      onlyPartitions: [...partitions.keys()],
      assignedStreamPartitions: assignment.streamPartitions,
      filter: assignment.filter,
    });
    const pass = (key: number, next: bigint) => {
      const lane = partitions.get(partitionOf(key))?.lane(key);
      if (!lane) return;
      // Transaction markers and filtered events must be committed too, or retention makes them a gap.
      const isProcessed = !this.options.manualCommit || lane.processed >= lane.delivered;
      if (next > lane.delivered) lane.delivered = next;
      if (isProcessed) lane.processed = lane.delivered;
    };
    try {
      for await (const { case: kind, value } of this.#reader.responses(select, signal)) {
        if (kind === 'mark') for (const [key, next] of Position.decode(value.cursor).offsets) pass(key, next);
        if (kind === 'filterFailure') await this.#reader.filterFailures.handle(value);
        if (kind !== 'events' && kind !== 'gap') continue;
        const lane = kind === 'gap' ? laneOf(value.lane) : value.lane;
        const [key, held] = [laneKey(lane), partitions.get(lane.partition)];
        if (!held) continue;
        if (kind === 'gap') {
          const error = await this.#reader.gaps.handle(value);
          if (error && (await this.#awaitDemand(signal)) === false) return;
          pass(key, value.next);
          if (error) {
            this.#busySince = now();
            yield this.#reader.gaps.report(error);
          }
          continue;
        }
        for (const raw of value) {
          const pause = yieldIfBusy();
          if (pause) await pause;
          const event = this.#reader.deserializer ? await this.#reader.decode(raw, signal) : (raw as ConsumedEvent<V>);
          const idle = this.#awaitDemand(signal);
          if (idle) await idle;
          // After a suspend or a blocked event loop, the partition may already have another owner.
          const time = now();
          assignment.checkSession(time);
          if (signal.aborted) return;
          if (event) {
            this.#busySince = time;
            let isProcessed = false;
            try {
              yield Object.assign(event, { mayBeRepeated: assignment.deliver(held, raw) });
              isProcessed = true;
            } finally {
              // The loop has thrown or was left, so not even a commit in `onRevoked` may include this event.
              if (!isProcessed) held.lane(key).delivered = raw.offset;
            }
          }
          pass(key, raw.offset + 1n);
        }
      }
    } catch (error) {
      // If the stream was recreated, the next heartbeat reports that and aborts the signal.
      const isGone = hasReason(error, 'STREAM_NOT_FOUND', 'STREAM_RECREATED');
      if (isGone) await sleep(assignment.sessionMs, signal);
      if (!signal.aborted || (!isGone && error !== signal.reason)) throw error;
    }
  }

  /** An application that stops calling `receive` is as stuck as one that does not finish an event. */
  #awaitDemand(signal: AbortSignal): Promise<boolean> | undefined {
    const idle = this.demand(signal);
    if (idle) this.#busySince ??= now();
    return idle;
  }

  /** @internal */
  protected override onRead(): void {
    this.#busySince = undefined;
    this.#membership.suspend(false);
  }

  /** Announces the changes of the assignment, and hands over the revoked partitions. */
  async #rebalance(): Promise<void> {
    const { assignment } = this.#membership;
    const lost = this.#announced.filter((held) => !assignment.owns(held));
    this.#announced = this.#announced.filter((held) => assignment.owns(held));
    await callHook(this.options.onLost, lost);
    const revoked = [...assignment.held.values()].filter((held) => held.isRevoked);
    if (revoked.length > 0) {
      await this.#handOver(this.#announced.filter((held) => revoked.includes(held)));
      this.#announced = this.#announced.filter((held) => !revoked.includes(held));
      assignment.release(revoked);
    }
    const assigned = [...assignment.held.values()].filter((held) => !held.isRevoked && !this.#announced.includes(held));
    this.#announced = [...this.#announced, ...assigned];
    await callHook(this.options.onAssigned, assigned);
  }

  async #handOver(partitions: Held[]): Promise<void> {
    await callHook(this.options.onRevoked, partitions);
    if (!this.options.manualCommit)
      await this.#tryTo('commit', (signal) => this.#membership.commit(partitions, signal));
  }

  async #autoCommit(left: AbortSignal): Promise<void> {
    for (;;) {
      await sleep(this.#commitIntervalMs, left);
      if (left.aborted) return;
      // With manual commits, only filtered events that directly follow the application's commit count as processed.
      if (this.options.manualCommit && !this.#membership.assignment.filter) continue;
      await this.#tryTo('commit', (signal) => this.#membership.commit(this.#announced, signal));
    }
  }

  async #watchHandling(left: AbortSignal): Promise<void> {
    while (!left.aborted) {
      if (now() - (this.#busySince ?? Infinity) >= this.#maxHandlingMs) {
        this.cluster.logger.warn(
          `a member of group ${this.group} gives up its partitions: an event exceeded maxHandlingMs`,
        );
        this.#busySince = undefined;
        this.#membership.suspend(true);
      }
      await sleep(Math.min(this.#maxHandlingMs, 1000), left);
    }
  }

  /** Only logs a failure, whose worst effect is that events are redelivered. */
  async #tryTo(action: string, call: (signal: AbortSignal) => Promise<unknown>): Promise<void> {
    const timeout = new AbortController();
    const timer = new Timer(HANDOVER_TIMEOUT_MS, () => timeout.abort(unreachable('no node responded in time')));
    await call(timeout.signal).catch((error: unknown) => {
      this.cluster.logger.warn(`a member of group ${this.group} failed to ${action}: ${messageOf(error)}`);
    });
    timer.stop();
  }
}

async function callHook(hook: RebalanceHook | undefined, partitions: Held[]): Promise<void> {
  if (partitions.length > 0) await hook?.(partitions.map(({ partition }) => partition));
}
