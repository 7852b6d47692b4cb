// Reads a stream through a subscription, and resumes it on another node after a failure.

import { isDate } from 'node:util/types';
import { hasReason, inRange, type Logger, MeridianError, settingsError, tooOldError } from '../errors.js';
import type { ConsumedEvent } from '../event.js';
import { Position } from '../format/position.js';
import { decodeResponse, type Response } from '../format/response.js';
import type { StalledTransaction } from '../gen/meridian/v1/common_pb.js';
import { EventService, SubscribeStart_Format } from '../gen/meridian/v1/events_pb.js';
import { type Cluster, outageTimeout, Retrier } from '../net/cluster.js';
import type { CallOptions } from '../net/deadline.js';
import { MAX_MESSAGE_BYTES } from '../net/transport.js';
import { DecodeError, type Deserializer, type SchemaOptions } from '../typed/registry.js';
import { FilterFailureHandler, type FilterOptions } from './filter.js';
import { GapHandler, type GapOptions } from './gap.js';

/** Number of retries for which a stream may be missing: it may be about to be recreated, or the node may be lagging. */
const NOT_FOUND_RETRIES = 6;

/** Where reading starts: at the earliest event, after the latest one, at a time, or after a cursor. */
export type Start = 'start' | 'end' | Date | { cursor: string | undefined };

/** The options that consumers and group members share. */
export interface ReadOptions<V> extends SchemaOptions<V>, GapOptions, FilterOptions, CallOptions {
  /** The default is `start`. A group uses it only when it is created. */
  from?: Start | undefined;
  /** Ends the loop, without an error, once the current event has been processed. */
  signal?: AbortSignal | undefined;
  /** Called for an event that does not match `schema`, which is skipped unless it throws. By default, the loop throws. */
  onUndecodable?: ((error: DecodeError) => void | Promise<void>) | undefined;
  /** Maximum size of the events that are fetched ahead. The default is 4 MiB. */
  prefetchBytes?: number | undefined;
  /** Time to retry while no node is reachable, or `Infinity`. The default is 2 minutes. */
  retryTimeoutMs?: number | undefined;
}

const hasCursor = (from: unknown): from is { cursor: string | undefined } => 'cursor' in (Object(from) as object);

/** Converts a start position to the `from` field of a request. */
export function startOf(from: Start = 'start') {
  if (from === 'end') return { case: 'latest', value: {} } as const;
  if (from === 'start') return { case: 'earliest', value: {} } as const;
  if (hasCursor(from)) {
    if (!from.cursor) return { case: 'earliest', value: {} } as const;
    return { case: 'cursor', value: Position.decode(from.cursor).encode() } as const;
  }
  const time = isDate(from) ? from.getTime() : NaN;
  if (Number.isInteger(time)) return { case: 'timeMs', value: BigInt(Math.max(time, 0)) } as const;
  throw settingsError(`invalid start position ${String(from)}: expected 'start', 'end', a Date or { cursor }`);
}

/** The fields of a subscription that the caller chooses. */
export interface Selection {
  from: ReturnType<typeof startOf>;
  streamId?: bigint;
  acceptsTranslatedCursor?: boolean;
  notBeforeMs?: bigint | undefined;
  latestByKey?: boolean | undefined;
  filter?: string | undefined;
  initialPurgeGeneration?: bigint;
  onlyPartitions?: number[];
  assignedStreamPartitions?: number;
}

/** Logs each transaction that blocks a reader, once. */
export class StallLog {
  #known: string[] = [];

  constructor(private readonly logger: Logger) {}

  report(stalled: StalledTransaction[]): void {
    const previous = this.#known;
    this.#known = stalled.map(({ message }) => message);
    for (const message of this.#known)
      if (!previous.includes(message)) this.logger.warn(`reading is blocked: ${message}`);
  }
}

export class Reader<V> {
  readonly retryTimeoutMs: number;
  readonly gaps: GapHandler;
  readonly filterFailures: FilterFailureHandler;
  readonly #creditBytes: bigint;
  readonly #stalls: StallLog;

  constructor(
    private readonly cluster: Cluster,
    private readonly stream: string,
    private readonly options: ReadOptions<V>,
    readonly deserializer: Deserializer<V> | undefined,
  ) {
    this.#creditBytes = BigInt(inRange('prefetchBytes', options.prefetchBytes ?? 4 << 20, 1, 1 << 30));
    this.retryTimeoutMs = outageTimeout('retryTimeoutMs', options.retryTimeoutMs);
    this.gaps = new GapHandler(stream, options, cluster.logger);
    this.filterFailures = new FilterFailureHandler(stream, options, cluster.logger);
    this.#stalls = new StallLog(cluster.logger);
  }

  /** Yields responses until the signal aborts. `select` must resume after the responses that were yielded. */
  async *responses(select: () => Selection, signal: AbortSignal): AsyncGenerator<Response> {
    const retrier = new Retrier(this.cluster, this.retryTimeoutMs);
    const { zone } = this.cluster;
    if (zone) await zone.waitForFirstLookup();
    for (let missing = 0; !signal.aborted;) {
      const zoneNode = zone?.node();
      const [node, selection] = [zoneNode ?? this.cluster.pick(), select()];
      const call = this.cluster.open(node, EventService.method.subscribe, signal);
      try {
        const limits = { creditBytes: this.#creditBytes, maxMessageBytes: BigInt(MAX_MESSAGE_BYTES) };
        const start = {
          stream: this.cluster.ref(this.stream),
          format: SubscribeStart_Format.EVENTS,
          ...limits,
          ...selection,
        };
        call.send({ request: { case: selection.filter ? 'filteredStart' : 'start', value: start } });
        for (let used = 0n; ; missing = 0) {
          const response = await call.receiveWith(decodeResponse);
          // A node with damaged data still starts subscriptions, so only later responses count as progress.
          if (response.case !== 'started') retrier.succeeded(node);
          else if (selection.latestByKey && !response.value.latestByKey) {
            throw new MeridianError('VERSION_UNSUPPORTED', 'the node is too old for latestByKey');
          } else if (selection.filter && !response.value.filtered) throw tooOldError('filters');
          if (response.case === 'mark') this.#stalls.report(response.value.stalled);
          if (response.case === 'mark' && response.value.warning) this.cluster.logger.warn(response.value.warning);
          yield response;
          // A latest-by-key subscription stays where it is, because another node would repeat its scan.
          if (!zoneNode && !selection.latestByKey && zone?.node()) break;
          if (response.case === 'events') used += response.value.creditBytes;
          if (used * 4n < this.#creditBytes) continue;
          call.send({ request: { case: 'credit', value: { bytes: used } } });
          used = 0n;
        }
      } catch (error) {
        // An old node does not know `filtered_start`, so the first message seems empty to it.
        const lacksStart = hasReason(error, 'INVALID_ARGUMENT') && error.message.startsWith('the first message of');
        if (selection.filter && lacksStart) throw tooOldError('filters');
        const isMissing = hasReason(error, 'STREAM_NOT_FOUND') && selection.streamId !== undefined;
        const force = hasReason(error, 'DAMAGED') || (isMissing && missing++ < NOT_FOUND_RETRIES);
        await retrier.failed(node, error, signal, force).catch((final: unknown) => {
          if (!signal.aborted) throw final;
        });
      } finally {
        call.cancel();
      }
    }
  }

  /** Decodes a typed event. It returns undefined if the application skips the event. */
  async decode(event: ConsumedEvent, signal: AbortSignal): Promise<ConsumedEvent<V> | undefined> {
    const decoded = await this.deserializer?.decode(event, signal);
    if (!(decoded instanceof DecodeError)) return decoded;
    if (!this.options.onUndecodable) throw decoded;
    await this.options.onUndecodable(decoded);
    return undefined;
  }
}
