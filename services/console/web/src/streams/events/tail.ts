// What a page shows of a stream while it grows: the newest events that match, and what was left out.

import type { Lane } from '../../gen/meridian/v1/common_pb';
import type { Events, Gap, StoredEvent } from '../../gen/meridian/v1/events_pb';
import { type Filter, matcher } from './filter';
import { Held } from './held';
import { type Item, type Place, sizeOf } from './item';
import type { Reader, Reading } from './reading';

/** More than anybody reads, and no more than a browser has room for. */
const MOST = 5000;
const MOST_BYTES = 64 << 20;
/** What an event takes beside its bytes. */
const OVERHEAD = 200;
/** How often the page is drawn anew at most, in milliseconds, and at least. */
const EVERY = 200;
const SELDOM = 2000;
/** After drawing, so many times as long is for reading: a slow machine would do nothing but draw. */
const READING = 4;
/** By then the page is drawn. */
const FRAME = 20;
/** Over so many milliseconds events are counted for a rate. */
const SPAN = 2000;

export type Phase = 'reading' | 'paused' | 'ended';

export interface Shown {
  phase: Phase;
  /** The newest first, and only those that match. */
  items: readonly Item[];
  /** All that the region held has come. */
  isCaughtUp: boolean;
  /** How many events came. */
  read: number;
  /** Of them, how many do not match, or did not when they came. */
  unmatched: number;
  /** How many matched and had to make room for newer ones. */
  dropped: number;
  /** Events a second that come. */
  rate: number;
  /** When the last event was published, in milliseconds since 1970. */
  lastMs: bigint | undefined;
  /** Why reading broke off, or ended. */
  error: unknown;
  /** From where another reading would go on. */
  cursor: Uint8Array | undefined;
}

const NOTHING: Shown = {
  phase: 'reading',
  items: [],
  isCaughtUp: false,
  read: 0,
  unmatched: 0,
  dropped: 0,
  rate: 0,
  lastMs: undefined,
  error: undefined,
  cursor: undefined,
};

/** Names a region by its number. */
export type RegionNames = (region: number) => string;

export class Tail implements Reader {
  #shown: Shown = NOTHING;
  readonly #held = new Held<Item>(MOST, MOST_BYTES);
  readonly #listeners = new Set<() => void>();
  #matches: ((event: StoredEvent) => boolean) | undefined;
  /** What came before the filter was changed and does not match it. */
  #hidden = new WeakSet<Item>();
  #stop: AbortController | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** A rate that is not zero has to be told again once nothing comes. */
  #calm: ReturnType<typeof setTimeout> | undefined;
  #counted = { at: 0, read: 0 };
  #unmatched = 0;
  #pause = EVERY;

  constructor(
    private readonly reading: Pick<Reading, 'run' | 'cursor'>,
    private readonly nameOf: RegionNames,
  ) {}

  readonly subscribe = (listener: () => void): (() => void) => {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  };

  readonly shown = (): Shown => this.#shown;

  /** Begins, or goes on after a pause with the event after the last one that came. */
  run(): void {
    if (this.#stop !== undefined) return;
    const stop = new AbortController();
    this.#stop = stop;
    this.#tell({ phase: 'reading', error: undefined });
    this.#counted = { at: performance.now(), read: this.#shown.read };
    this.reading.run(this, stop.signal).catch((error: unknown) => {
      if (this.#stop !== stop) return;
      this.#stop = undefined;
      this.#tell({ phase: 'ended', error });
    });
  }

  /** The node holds nothing for it meanwhile: it is asked again from here. */
  pause(): void {
    this.#stop?.abort();
    this.#stop = undefined;
    if (this.#shown.phase === 'reading') this.#tell({ phase: 'paused', rate: 0 });
  }

  /** What did not match when it came is not held, and does not come back. */
  filter(filter: Filter): void {
    const matches = matcher(filter);
    this.#matches = matches;
    const hidden = this.#held
      .newest()
      .filter((item) => item.kind === 'event' && matches?.(item.event) === false);
    this.#hidden = new WeakSet(hidden);
    this.#tell({});
  }

  events(events: readonly StoredEvent[], { lane, hlc }: Pick<Events, 'lane' | 'hlc'>): void {
    const place = this.#place(lane);
    let { read } = this.#shown;
    for (const event of events) {
      read += 1;
      if (this.#matches !== undefined && !this.#matches(event)) {
        this.#unmatched += 1;
        continue;
      }
      this.#held.push(
        { kind: 'event', number: read, ...place, hlc, event: own(event) },
        sizeOf(event) + OVERHEAD,
      );
    }
    this.#shown = { ...this.#shown, read, lastMs: hlc >> 16n };
    this.#soon();
  }

  gap({ lane, first, next, reason }: Gap): void {
    const number = -Number(this.#held.size + this.#held.dropped + 1);
    this.#held.push({ kind: 'gap', number, ...this.#place(lane), first, next, reason }, OVERHEAD);
    this.#soon();
  }

  caughtUp(isCaughtUp: boolean): void {
    this.#shown = { ...this.#shown, isCaughtUp };
    this.#soon();
  }

  broken(error: unknown): void {
    if (error !== this.#shown.error) this.#tell({ error });
  }

  #place(lane: Lane | undefined): Place {
    const { region = 0, incarnation = 1 } = lane?.origin ?? {};
    return { partition: lane?.partition ?? 0, region: this.nameOf(region), incarnation };
  }

  #soon(): void {
    this.#timer ??= setTimeout(() => this.#tell({}), this.#pause);
  }

  #tell(change: Partial<Shown>): void {
    clearTimeout(this.#timer);
    clearTimeout(this.#calm);
    this.#timer = undefined;
    const rate = this.#rate();
    if (rate > 0) this.#calm = setTimeout(() => this.#tell({}), SPAN);
    const held = this.#held.newest();
    const items = held.filter((item) => !this.#hidden.has(item));
    this.#shown = {
      ...this.#shown,
      items,
      unmatched: this.#unmatched + held.length - items.length,
      dropped: this.#held.dropped,
      cursor: this.reading.cursor,
      rate,
      ...change,
    };
    const begun = performance.now();
    for (const listener of this.#listeners) listener();
    setTimeout(() => {
      const took = performance.now() - begun - FRAME;
      this.#pause = Math.min(SELDOM, Math.max(EVERY, READING * took));
    }, FRAME);
  }

  #rate(): number {
    const now = performance.now();
    const { at, read } = this.#counted;
    if (now - at < SPAN) return this.#shown.rate;
    this.#counted = { at: now, read: this.#shown.read };
    return ((this.#shown.read - read) * 1000) / (now - at);
  }
}

/** The bytes of a message are one piece, which a single event would keep whole. */
function own(event: StoredEvent): StoredEvent {
  if (event.key !== undefined) event.key = event.key.slice();
  if (event.value !== undefined) event.value = event.value.slice();
  for (const header of event.headers) if (header.value !== undefined) header.value = header.value.slice();
  return event;
}
