// Implements the consumer that reads a whole stream and tracks its own cursor.

import { type ConsumedEvent, laneOf } from '../event.js';
import { laneKey, Position } from '../format/position.js';
import type { Cluster } from '../net/cluster.js';
import type { Task } from '../tasks.js';
import { yieldIfBusy } from '../time.js';
import { Deserializer } from '../typed/registry.js';
import { EventReader } from './event-reader.js';
import { filterOf } from './filter.js';
import type { GapError } from './gap.js';
import { Reader, type ReadOptions, type Selection, startOf } from './subscription.js';

/** Options of {@link Client.consumer}. */
export interface ConsumerOptions<V = Buffer> extends ReadOptions<V> {
  /** Omits older events. A cursor does not record this filter, so set it when you resume a read from a time. */
  notBefore?: Date | undefined;
  /** Delivers only the latest stored event of each key, and then new events. */
  latestByKey?: boolean | undefined;
  /** Ends the loop once all stored events have been delivered. */
  untilCaughtUp?: boolean | undefined;
}

/** Delivers the events of a stream, in order within each lane. A later loop resumes where the last one ended. */
export class Consumer<V = Buffer> extends EventReader<ConsumedEvent<V>> {
  readonly #reader: Reader<V>;
  readonly #selection: Selection;
  #position: Position | undefined;

  /** @internal */
  constructor(
    cluster: Cluster,
    stream: string,
    private readonly options: ConsumerOptions<V>,
    track: (task: Task) => void,
  ) {
    super({ kind: 'consumer', logger: cluster.logger, signal: options.signal, track });
    this.#reader = new Reader(cluster, stream, options, Deserializer.of(cluster, stream, options));
    const from = startOf(options.from);
    const earliest = options.notBefore ? startOf(options.notBefore) : from;
    const notBeforeMs = earliest.case === 'timeMs' ? earliest.value : undefined;
    this.#selection = { from, notBeforeMs, latestByKey: options.latestByKey, filter: filterOf(options) };
    if (from.case === 'cursor') this.#position = Position.decode(from.value);
  }

  /**
   * The position after the last delivered event, which is valid in every region. Store it with the result of processing
   * that event, and resume with `from: { cursor }`. It is undefined until the start position is known.
   */
  get cursor(): string | undefined {
    return this.#position?.toString();
  }

  /** @internal */
  protected async *events(signal: AbortSignal): AsyncGenerator<ConsumedEvent<V> | GapError, void> {
    this.#reader.gaps.throwIfStopped();
    try {
      for await (const { case: kind, value } of this.#reader.responses(() => this.#select(), signal)) {
        if (kind === 'started') this.#selection.initialPurgeGeneration = value.initialPurgeGeneration;
        if (kind === 'started' && (!this.#position || value.cursorTranslated)) {
          this.#position = Position.decode(value.cursor);
        }
        const position = this.#position;
        if (!position) continue;
        if (kind === 'gap') {
          const error = await this.#reader.gaps.handle(value);
          if (error && (await this.demand(signal)) === false) return;
          position.advance(laneKey(laneOf(value.lane)), value.next);
          if (error) yield this.#reader.gaps.report(error);
        } else if (kind === 'filterFailure') {
          await this.#reader.filterFailures.handle(value);
        } else if (kind === 'mark') {
          for (const [key, next] of Position.decode(value.cursor).offsets) position.advance(key, next);
          if (value.caughtUp && this.options.untilCaughtUp) return;
        } else if (kind === 'events') {
          const key = laneKey(value.lane);
          for (const raw of value) {
            const pause = yieldIfBusy();
            if (pause) await pause;
            if (signal.aborted) return;
            const event = this.#reader.deserializer
              ? await this.#reader.decode(raw, signal)
              : (raw as ConsumedEvent<V>);
            const idle = this.demand(signal);
            if (idle && !(await idle)) return;
            position.advance(key, raw.offset + 1n);
            if (event) yield event;
          }
        }
      }
    } catch (error) {
      if (!signal.aborted || error !== signal.reason) throw error;
    }
  }

  #select(): Selection {
    if (!this.#position) return this.#selection;
    const from = { case: 'cursor', value: this.#position.encode() } as const;
    return { ...this.#selection, from, streamId: this.#position.streamId, acceptsTranslatedCursor: true };
  }
}
