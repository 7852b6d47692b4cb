// Provides clocks and timers that tolerate a blocked event loop and a suspended machine.
//
// Invariant: no timer or socket of the client keeps the process alive. Only `holdProcess` does.

import { setImmediate } from 'node:timers/promises';

const MAX_STEP_MS = 1000;
const MAX_BUSY_MS = 20;
const PAUSE_CHECK_MS = 250;
export const DAY_MS = 86_400_000;

let skew = Date.now() - performance.now();
let suspendedMs = 0;

/** Returns monotonic milliseconds that, unlike `performance.now`, include system suspend. Use it for leases. */
export function now(): number {
  const monotonic = performance.now();
  const jump = Date.now() - monotonic - skew;
  if (Math.abs(jump) > MAX_STEP_MS) {
    skew += jump;
    suspendedMs += Math.max(jump, 0);
  }
  return monotonic + suspendedMs;
}

/** A timeout that counts at most one second of each pause of the process, in which no response could be read. */
export class Timer {
  expired = false;
  #handle: NodeJS.Timeout | undefined;

  constructor(ms: number, onExpiry?: () => void) {
    const step = (left: number) => {
      const tick = () => {
        if (left > MAX_STEP_MS) return step(left - MAX_STEP_MS);
        this.expired = true;
        onExpiry?.();
      };
      this.#handle = setTimeout(tick, Math.max(Math.min(left, MAX_STEP_MS), 0)).unref();
    };
    step(ms);
  }

  stop(): void {
    clearTimeout(this.#handle);
  }
}

/** Returns the result of some work, and the longest time for which the process was paused during it. */
export async function measurePause<T>(work: () => Promise<T>): Promise<[result: T, pauseMs: number]> {
  let [tickedAt, pauseMs] = [now(), 0];
  const tick = () => ([tickedAt, pauseMs] = [now(), Math.max(pauseMs, now() - tickedAt - PAUSE_CHECK_MS)]);
  const handle = setInterval(tick, PAUSE_CHECK_MS).unref();
  const result = await work().finally(() => clearInterval(handle));
  tick();
  return [result, pauseMs];
}

/** Waits for the given time, or until the signal aborts. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const finish = () => {
      timer.stop();
      unsubscribe();
      resolve();
    };
    const timer = new Timer(signal?.aborted ? 0 : ms, finish);
    const unsubscribe = signal?.aborted ? () => undefined : onAbort(signal, finish);
  });
}

/** Calls the listener when the signal aborts, or now if it has. Returns a function that removes the listener. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  else signal?.addEventListener('abort', listener, { once: true });
  return () => signal?.removeEventListener('abort', listener);
}

/** Returns an exponential backoff with jitter, from 50 ms to 2 s. */
export const backoff = (tries: number) => Math.min(50 * 2 ** tries, 2000) * (0.5 + Math.random() / 2);

/** Keeps the process alive until the returned function is called. */
export function holdProcess(): () => void {
  const handle = setInterval(() => undefined, DAY_MS);
  return () => clearInterval(handle);
}

export const keepAlive = <T>(work: Promise<T>): Promise<T> => work.finally(holdProcess());

let yieldedAt = 0;

/**
 * Returns a promise for the next turn of the event loop, if one is due. A loop that awaits only buffered events never
 * leaves the microtask queue, and would starve heartbeats and the application's other I/O.
 */
export function yieldIfBusy(): Promise<void> | undefined {
  if (performance.now() - yieldedAt < MAX_BUSY_MS) return undefined;
  return setImmediate().then(() => {
    yieldedAt = performance.now();
  });
}

/** Wakes the tasks that wait for a change of state. */
export class Notifier {
  #next: PromiseWithResolvers<void> | undefined;

  wait(): Promise<void> {
    return (this.#next ??= Promise.withResolvers()).promise;
  }

  notify(): void {
    this.#next?.resolve();
    this.#next = undefined;
  }
}
