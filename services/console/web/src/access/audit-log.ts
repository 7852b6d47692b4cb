// A store that follows the audit stream and publishes snapshots for the audit page.

import type { StoredEvent } from '../gen/meridian/v1/events_pb';
import type { Subscription, SubscriptionListener } from '../streams/events/subscription';
import { decodeUtf8Lossy } from '../streams/events/text';
import { type AuditRecord, AuditRecords } from './audit-records';

/** Enough for a few months of changes. */
const MAX_RECORDS = 20_000;
const RENDER_INTERVAL_MS = 250;

interface Snapshot {
  /** Records, newest first. */
  records: readonly AuditRecord[];
  /** The number of records evicted to stay within `MAX_RECORDS`. */
  dropped: number;
  /** Whether every event stored in the region has been received. */
  isCaughtUp: boolean;
  /** The error that interrupted or ended the subscription. */
  error: unknown;
}

export class AuditLog implements SubscriptionListener {
  readonly #calls = new AuditRecords(MAX_RECORDS);
  readonly #listeners = new Set<() => void>();
  #snapshot: Snapshot = { records: [], dropped: 0, isCaughtUp: false, error: undefined };
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(private readonly subscription: Pick<Subscription, 'run'>) {}

  readonly subscribe = (listener: () => void): (() => void) => {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  };

  readonly snapshot = (): Snapshot => this.#snapshot;

  /** Starts or resumes reading, and returns a function that stops it. */
  run(): () => void {
    const stop = new AbortController();
    this.subscription.run(this, stop.signal).catch((error: unknown) => this.#notify({ error }));
    return () => stop.abort();
  }

  events(events: readonly StoredEvent[]): void {
    for (const { value } of events) if (value !== undefined) this.#calls.add(decodeUtf8Lossy(value));
    this.#scheduleNotify();
  }

  gap(): void {}

  caughtUp(isCaughtUp: boolean): void {
    if (isCaughtUp && !this.#snapshot.isCaughtUp) this.#notify({ isCaughtUp });
  }

  setError(error: unknown): void {
    if (error !== this.#snapshot.error) this.#notify({ error });
  }

  #scheduleNotify(): void {
    this.#timer ??= setTimeout(() => this.#notify({}), RENDER_INTERVAL_MS);
  }

  #notify(change: Partial<Snapshot>): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#snapshot = {
      ...this.#snapshot,
      records: this.#calls.newestFirst(),
      dropped: this.#calls.dropped,
      ...change,
    };
    for (const listener of this.#listeners) listener();
  }
}
