/**
 * An in-memory bus for the unit tests of an application.
 *
 * @module @meridian/client/testing
 */

import { type Client, type ClientOptions, connectWith } from '../client.js';
import type { Reason } from '../errors.js';
import type { ConsumedEvent } from '../event.js';
import { MemoryServer, REGION } from './server.js';

/**
 * A bus with one region and no network. Its clients are ordinary clients, so the code under test needs no changes.
 *
 * Queues retry without a delay. Leases, sessions and idempotency keys never expire. It has no permissions, retention,
 * contracts, schema compatibility checks, ordered queues or latest-by-key reads.
 */
export class FakeBus {
  readonly #server = new MemoryServer();

  /** Creates a bus with streams, given as names and partition counts. */
  constructor(streams: Readonly<Record<string, number>> = {}) {
    for (const [name, partitions] of Object.entries(streams)) this.#server.createStream(name, { partitions });
  }

  connect(options: Pick<ClientOptions, 'logger'> = {}): Promise<Client> {
    return connectWith(this.#server.transport(), [REGION], options);
  }

  /** Returns the events of a stream, in the order in which they were stored. */
  events(stream: string): ConsumedEvent[] {
    const found = this.#server.stream({ stream });
    return found.entries.map((entry) => found.eventOf(entry));
  }

  /**
   * Gives a filter expression its meaning, because the bus does not evaluate CEL. It rejects all other expressions. If
   * the predicate throws, the event counts as one on which the filter cannot be evaluated.
   */
  defineFilter(expression: string, matches: (event: ConsumedEvent) => boolean): void {
    this.#server.filters.set(expression, matches);
  }

  /** Moves the clock that queues compare with delivery times forward. */
  advanceTime(ms: number): void {
    this.#server.advanceTime(ms);
  }

  /** Deletes the stored events of a stream, as retention would. A consumer or group that is behind then meets a gap. */
  trim(stream: string): void {
    this.#server.stream({ stream }).trim();
  }

  /** Makes all published events fail with this reason. Call it without a reason to store events again. */
  failPublishes(reason?: Reason): void {
    this.#server.publishError = reason ? { reason, message: 'the test called failPublishes' } : undefined;
  }
}
