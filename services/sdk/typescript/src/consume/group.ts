// Implements the API and the event loop of a consumer group member.

import { closedError, hasReason, inRange, MeridianError, messageOf, settingsError, unreachable } from '../errors.js';
import { type ConsumedEvent, laneOf } from '../event.js';
import { laneKey, partitionOf, Position } from '../format/position.js';
import { GroupScope } from '../gen/meridian/v1/groups_pb.js';
import type { CallOptions, Cluster } from '../net/cluster.js';
import { DAY_MS, holdProcess, keepAlive, now, onAbort, sleep, Timer, yieldIfBusy } from '../time.js';
import { Deserializer } from '../typed/registry.js';
import type { Held } from './assignment.js';
import { concurrentLoopError } from './consumer.js';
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
 * A member of a consumer group. It joins when a `for await` loop starts, and commits and leaves when that loop ends.
 * An event counts as processed when the loop asks for the next one, so an event whose iteration throws is redelivered.
 * Adapters that read ahead, such as `Readable.from`, would therefore commit events that are not yet processed.
 */
export class GroupConsumer<V = Buffer> implements AsyncIterable<GroupEvent<V>> {
  readonly #reader: Reader<V>;
  readonly #membership: Membership;
  readonly #commitIntervalMs: number;
  readonly #maxHandlingMs: number;
  /** The partitions that the application knows of. Only these are read. */
  #announced: Held[] = [];
  /** Aborts the current subscription when the assignment changes. */
  #reading = new AbortController();
  /** The time at which the application received its current event. */
  #busySince: number | undefined;
  #state: 'new' | 'running' | 'stopping' | 'closed' = 'new';

  /** @internal */
  constructor(
    private readonly cluster: Cluster,
    stream: string,
    private readonly group: string,
    private readonly options: GroupOptions<V>,
    private readonly track: (stop: () => void) => () => void,
  ) {
    const scope = SCOPES.get(options.scope);
    if (scope === undefined) throw settingsError(`invalid scope ${String(options.scope)}: expected region or global`);
    const identity = {
      stream: cluster.ref(stream),
      group,
      instance: options.instance,
      scope,
      start: { from: startOf(options.from) },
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
  async commit({ signal }: CallOptions = {}): Promise<void> {
    if (this.#state === 'closed') throw closedError('group consumer');
    for (const held of this.#announced) for (const lane of held.lanes.values()) lane.processed = lane.delivered;
    const lost = await keepAlive(this.#membership.commit(this.#announced, signal));
    if (lost.length === 0) return;
    const message = `this member no longer owns partitions ${lost.join(', ')}; their uncommitted events are redelivered`;
    throw new MeridianError('PARTITIONS_LOST', message);
  }

  [Symbol.asyncIterator](): AsyncGenerator<GroupEvent<V>, void> {
    const events = this.#run();
    const next = events.next.bind(events);
    let isWaiting = false;
    // A generator would queue an overlapping call, and so commit the event of a promise that lost a `Promise.race`.
    events.next = async () => {
      if (isWaiting) {
        const message = `the previous next() of group ${this.group} is still pending; keep its promise and await it again`;
        throw new MeridianError('INVALID_ARGUMENT', message);
      }
      isWaiting = true;
      try {
        return await next();
      } finally {
        isWaiting = false;
      }
    };
    return events;
  }

  async *#run(): AsyncGenerator<GroupEvent<V>, void> {
    if (this.#state !== 'new') throw this.#state === 'closed' ? closedError('group consumer') : concurrentLoopError();
    const stop = () => {
      this.#state = 'stopping';
      this.#reading.abort();
    };
    const cleanups = [this.track(stop), holdProcess()];
    this.#state = 'running';
    cleanups.push(onAbort(this.options.signal, stop));
    const left = new AbortController();
    const heartbeats = this.#membership.run(left.signal, this.#reader.retryTimeoutMs);
    void this.#autoCommit(left.signal);
    void this.#watchHandling(left.signal);
    try {
      while (!this.#isStopping()) {
        const { signal } = (this.#reading = new AbortController());
        await this.#rebalance();
        if (this.#membership.failure) throw this.#membership.failure;
        if (this.#announced.length === 0) await sleep(DAY_MS, signal);
        else if (!signal.aborted) yield* this.#read(signal);
      }
    } finally {
      try {
        await this.#handOver(this.#announced.filter((held) => this.#membership.assignment.owns(held)));
      } finally {
        left.abort();
        await heartbeats;
        if (!this.#membership.failure) await this.#tryTo('leave', (signal) => this.#membership.leave(signal));
        [this.#state, this.#announced] = ['closed', []];
        for (const cleanup of cleanups) cleanup();
      }
    }
  }

  #isStopping(): boolean {
    return this.#state === 'stopping';
  }

  /** Yields the events of the announced partitions until the signal aborts. */
  async *#read(signal: AbortSignal): AsyncGenerator<GroupEvent<V>, void> {
    const { assignment } = this.#membership;
    const partitions = new Map(this.#announced.map((held) => [held.partition, held]));
    const select = () => ({
      from: { case: 'cursor', value: assignment.delivered(this.#announced).encode() } as const,
      streamId: assignment.streamId,
      onlyPartitions: [...partitions.keys()],
      assignedStreamPartitions: assignment.streamPartitions,
    });
    const pass = (key: number, next: bigint) => {
      const lane = partitions.get(partitionOf(key))?.lane(key);
      if (lane && next > lane.delivered) lane.delivered = next;
      if (lane && !this.options.manualCommit) lane.processed = lane.delivered;
    };
    try {
      for await (const { case: kind, value } of this.#reader.responses(select, signal)) {
        if (kind === 'mark') for (const [key, next] of Position.decode(value.cursor).offsets) pass(key, next);
        if (kind !== 'events' && kind !== 'gap') continue;
        const lane = kind === 'gap' ? laneOf(value.lane) : value.lane;
        const [key, held] = [laneKey(lane), partitions.get(lane.partition)];
        if (!held) continue;
        if (kind === 'gap') {
          await this.#reader.reportGap(value);
          pass(key, value.next);
          continue;
        }
        for (const raw of value) {
          const pause = yieldIfBusy();
          if (pause) await pause;
          const event = this.#reader.deserializer ? await this.#reader.decode(raw, signal) : (raw as ConsumedEvent<V>);
          // After a suspend or a blocked event loop, the partition may already have another owner.
          const time = now();
          assignment.checkSession(time);
          if (signal.aborted) return;
          if (event) {
            [held.lane(key).delivered, this.#busySince] = [raw.offset + 1n, time];
            yield Object.assign(event, { mayBeRepeated: assignment.mayBeRepeated(held, raw) });
            this.#busySince = undefined;
            this.#membership.suspend(false);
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
    while (!this.options.manualCommit) {
      await sleep(this.#commitIntervalMs, left);
      if (left.aborted) return;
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
