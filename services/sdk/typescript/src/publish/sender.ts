// Sends the events of an outbox, and fails over between nodes and regions.

import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire';
import { asMeridianError, excludesRegion, isLocal, MeridianError, unreachable } from '../errors.js';
import { RegionState } from '../gen/meridian/v1/cluster_pb.js';
import { EventService, PublishBatchesRequestSchema } from '../gen/meridian/v1/events_pb.js';
import { type Stream, StreamRegion_State as State, StreamService } from '../gen/meridian/v1/streams_pb.js';
import type { Call, RequestOf } from '../net/call.js';
import type { Cluster, Node } from '../net/cluster.js';
import { backoff, now, sleep, Timer } from '../time.js';
import type { Outbox } from './outbox.js';
import { publishOnce, sendOnce } from './publish-once.js';

const { publishBatches, initProducer } = EventService.method;
const FIELDS = PublishBatchesRequestSchema.field;
/** Number of consecutive rejections after which the sender tries another node of the region. */
const MAX_REJECTIONS = 8;
const IDLE_TIMEOUT_MS = 3000;
/** Time without a response from the region before a failover in which no event can fail or be duplicated. */
const LOSSLESS_FAILOVER_MS = 2000;

export interface SenderOptions {
  /** The fields that all requests share. */
  request: Pick<RequestOf<typeof publishBatches>, 'stream' | 'durability' | 'deadlineMs'>;
  /** Whether the stream had regions or its own shards at first. A failover checks the regions in any case. */
  mayBeRestricted: boolean;
  /** Whether the stream had a home when the publisher was created, or has been recreated since. */
  mayHaveHome: () => boolean;
  failoverAfterMs: number;
  /** Whether to try a lossless failover before `failoverAfterMs`. */
  failsOverEarly: boolean;
  repeatElsewhere: boolean;
}

export function hasTenantHome(stream: Stream | undefined): boolean {
  return stream?.home?.failsOverWithTenant === true;
}

export class Sender {
  #isRunning = false;
  #isScheduled = false;
  /** Aborts the current connection attempt, call or backoff. */
  #interrupt = new AbortController();
  /** Sends the ready batches, while a call is open. */
  #pump: (() => void) | undefined;
  #region: string | undefined;
  /** Runs from the first failure after a response. */
  #outage: Timer | undefined;
  #outageStartedAt = 0;
  #tries = 0;
  /** Time of the first rejection for unavailability since the last acknowledgement or attempt to fail over. */
  #unavailableSince: number | undefined;

  constructor(
    private readonly cluster: Cluster,
    private readonly outbox: Outbox,
    private readonly options: SenderOptions,
  ) {}

  /** Sends new events in the next turn of the event loop, so that the events of this turn share batches. */
  wake(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    setImmediate(() => {
      this.#isScheduled = false;
      if (this.#isRunning) this.#pump?.();
      else void this.#run();
    });
  }

  /** Fails all pending events, and ends the current call. */
  failAll(error: MeridianError): void {
    this.#pump = undefined;
    this.#interrupt.abort(error);
    this.outbox.failAll(error);
  }

  async #run(): Promise<void> {
    this.#isRunning = true;
    while (this.outbox.pendingEvents > 0) {
      const { signal } = (this.#interrupt = new AbortController());
      const node = this.cluster.pick(this.#region);
      try {
        const region = await this.cluster.regionOf(node, signal);
        if (region !== (this.#region ??= region)) {
          if (this.cluster.mayReach(this.#region)) continue;
          throw unreachable(`no endpoint leads to region ${this.#region} any more`);
        }
        // A draining region still tells whether it has stored a batch.
        if (this.options.mayBeRestricted) await this.#checkPlacement(node, [State.ACTIVE, State.DRAINING], signal);
        while (this.outbox.pendingEvents > 0) {
          await (this.outbox.isPublishOnceDue ? this.#publishOnce(node, signal) : this.#sendBatches(node, signal));
          signal.throwIfAborted();
        }
      } catch (error) {
        this.outbox.onDisconnected();
        if (!signal.aborted) await this.#recover(node, asMeridianError(error), signal);
      }
    }
    this.#endOutage();
    this.#isRunning = false;
  }

  #endOutage(): void {
    this.#stopOutageTimer();
    this.#tries = 0;
  }

  #stopOutageTimer(): void {
    this.#outage?.stop();
    this.#outage = undefined;
  }

  async #recover(node: Node, error: MeridianError, signal: AbortSignal): Promise<void> {
    // An idle call that breaks is not an outage.
    if (this.outbox.pendingEvents === 0) return;
    this.outbox.lastError = error;
    // Waiting for a token is not an outage of the region.
    if (error.reason === 'UNAUTHENTICATED') {
      this.#stopOutageTimer();
    } else if (!this.#outage) {
      [this.#outage, this.#outageStartedAt] = [new Timer(this.options.failoverAfterMs), now()];
    }
    const isLost = excludesRegion(error) || this.#outage?.expired === true;
    const isUnavailable = error.retryable && error.reason !== 'QUOTA_EXCEEDED';
    const outageMs = this.#outage && isUnavailable ? now() - this.#outageStartedAt : 0;
    const leavesEarly = this.options.failsOverEarly && outageMs >= LOSSLESS_FAILOVER_MS;
    if ((isLost || leavesEarly || this.#isCutOffFromHome()) && (await this.#failOver(error, isLost, signal))) return;
    if (signal.aborted) return;
    if (!error.retryable) return this.outbox.failAll(error);
    this.cluster.recordFailure(node, error);
    await sleep(Math.max(backoff(this.#tries++), error.retryAfterMs), signal);
  }

  /** Makes one PublishOnce call. It throws if events remain that need a backoff, another node or another region. */
  async #publishOnce(node: Node, signal: AbortSignal): Promise<void> {
    const call = this.cluster.open(node, publishOnce, signal);
    // An event counts as possibly stored once it is sent, so nothing is sent before the connection exists.
    await call.opened();
    if (call.isEnded) await call.receive();
    signal.throwIfAborted();
    const request = { ...this.options.request, streamId: this.outbox.streamId };
    const outcomes = await sendOnce(call, request, this.outbox.startPublishOnce());
    signal.throwIfAborted();
    const error = this.outbox.endPublishOnce(outcomes, now());
    if (!error) {
      this.#endOutage();
      this.#unavailableSince = undefined;
      return this.cluster.recordSuccess(node);
    }
    // As with a rejected batch, a region that responds and has a quorum is not lost.
    if (!isLocal(error) && error.reason !== 'NOT_READY') {
      this.#stopOutageTimer();
      if (error.retryable && !['QUOTA_EXCEEDED', 'UNAUTHENTICATED'].includes(error.reason))
        this.#unavailableSince ??= now();
    }
    throw error;
  }

  /** Sends batches through one node until a PublishOnce call is due. It also throws once the publisher is idle. */
  async #sendBatches(node: Node, signal: AbortSignal): Promise<void> {
    const { outbox } = this;
    const call = this.cluster.open(node, publishBatches, signal);
    let timer: Timer | undefined;
    let exclusion: MeridianError | undefined;
    let isFetchingSession = false;

    const fetchSession = async () => {
      isFetchingSession = true;
      outbox.freshSession = await this.cluster.attempt(node, initProducer, { tenant: this.cluster.tenant }, signal);
      isFetchingSession = false;
      this.#pump?.();
    };
    const pump = () => {
      timer?.stop();
      if (call.isEnded) return;
      if (outbox.isPublishOnceDue) return call.cancel();
      // Leave an excluded region once resending can no longer tell whether any batch was stored.
      const excluded = exclusion?.retryable && outbox.isInDoubt ? undefined : exclusion;
      const rejected = outbox.rejections >= MAX_REJECTIONS ? outbox.lastError : undefined;
      const cause = excluded ?? (rejected && new MeridianError(rejected.reason, rejected.message, { retryable: true }));
      if (cause) return outbox.isInFlight ? undefined : call.cancel(cause);
      const time = now();
      this.#sendReady(call, time);
      if (outbox.needsSession && !isFetchingSession) fetchSession().catch((error: unknown) => call.cancel(error));
      const retryAt = outbox.nextRetryAt(time);
      if (outbox.pendingEvents === 0)
        timer = new Timer(IDLE_TIMEOUT_MS, () => outbox.pendingEvents === 0 && call.cancel());
      else if (retryAt < Infinity) timer = new Timer(retryAt - time, () => this.#pump?.());
    };
    try {
      // A batch counts as possibly stored once it is sent, so nothing is sent before the connection exists.
      await call.opened();
      for (this.#pump = pump; ;) {
        pump();
        const response = await call.receive();
        signal.throwIfAborted();
        this.#endOutage();
        this.cluster.recordSuccess(node);
        const error = outbox.onResponse(response, now());
        if (!error) this.#unavailableSince = undefined;
        else if (excludesRegion(error)) exclusion = error;
        else if (error.retryable && error.reason !== 'QUOTA_EXCEEDED') {
          this.#unavailableSince ??= now();
          if (this.#isCutOffFromHome()) throw error;
        }
      }
    } catch (error) {
      if (!outbox.isPublishOnceDue) throw error;
    } finally {
      this.#pump = undefined;
      timer?.stop();
      call.cancel();
    }
  }

  #sendReady(call: Call<typeof publishBatches>, time: number): void {
    for (const { partition, partitions, batch, abandonTerm, hasDeliveryTimes } of this.outbox.takeReady(time)) {
      const request = { requestId: BigInt(partition), streamId: this.outbox.streamId, partition, partitions };
      const { number } = hasDeliveryTimes ? FIELDS.batchWithDeliveryTimes : FIELDS.batch;
      const fieldHeader = new BinaryWriter().tag(number, WireType.LengthDelimited).uint32(batch.length).finish();
      call.send({ ...this.options.request, ...request, abandonTerm }, fieldHeader, batch);
    }
  }

  #isCutOffFromHome(): boolean {
    return now() - (this.#unavailableSince ?? Infinity) >= this.options.failoverAfterMs && this.options.mayHaveHome();
  }

  /** Whether the stream has its tenant's home, which recognises a retried batch from any region. */
  async #deduplicatesAcrossRegions(node: Node, signal: AbortSignal): Promise<boolean> {
    if (!this.options.mayHaveHome()) return false;
    const request = { stream: this.options.request.stream };
    const { stream } = await this.cluster.attempt(node, StreamService.method.getStream, request, signal);
    return hasTenantHome(stream);
  }

  /**
   * Switches to the first other region that is reachable and accepts the stream's events. Unless the current region is
   * lost, it switches only if no event can fail or be duplicated.
   */
  async #failOver(cause: MeridianError, isLost: boolean, signal: AbortSignal): Promise<boolean> {
    this.#unavailableSince = undefined;
    for (const node of this.cluster.nodes.filter(({ region }) => region !== this.#region)) {
      let keepsSessions: boolean;
      try {
        const { region, regions } = await this.cluster.topology(node, signal);
        const isDraining = regions.some(({ name, state }) => name === region && state === RegionState.DRAINING);
        if (region === this.#region || isDraining) continue;
        await this.#checkPlacement(node, [State.ACTIVE], signal);
        keepsSessions = await this.#deduplicatesAcrossRegions(node, signal);
        if (!keepsSessions && !isLost) return false;
        this.cluster.logger.warn(
          `publisher fails over from region ${this.#region ?? ''} to ${region}: ${cause.message}`,
        );
        this.#region = region;
      } catch {
        continue;
      }
      this.#endOutage();
      if (!keepsSessions) this.outbox.switchRegion(cause, this.options.repeatElsewhere);
      return true;
    }
    return false;
  }

  /** Keeps the events of a restricted stream from being sent to a region that must not receive them. */
  async #checkPlacement(node: Node, states: State[], signal: AbortSignal): Promise<void> {
    const request = { stream: this.options.request.stream };
    const regions = (await this.cluster.attempt(node, StreamService.method.getStream, request, signal)).stream?.regions;
    const allowed = regions
      ?.filter(({ state }) => state === State.ACTIVE)
      .map(({ name }) => name)
      .join(',');
    if (!allowed || regions?.some(({ name, state }) => name === node.region && states.includes(state))) return;
    const message = `the stream is not stored in region ${node.region ?? ''}; add an endpoint in one of ${allowed}`;
    throw new MeridianError('PLACEMENT_REFUSED', message, { details: { allowed_regions: allowed } });
  }
}
