package meridian.client;

import java.util.concurrent.ThreadLocalRandom;

/** The backoff and the elapsed time of consecutive failures. */
final class Retry {
  /** A longer time between two failures means that the process was suspended, and had no chance to retry. */
  static final long MAX_STEP_MS = 10_000;

  private int failures;
  private long failingMs;
  private long lastFailureMs;

  /** Returns 50 to 100 % of a delay that doubles from 50 ms to 2 s, so that clients do not retry in lockstep. */
  static long backoffMs(int failures) {
    long delay = Math.min(50L << Math.min(failures, 10), 2000);
    return ThreadLocalRandom.current().nextLong(delay / 2, delay + 1);
  }

  /** Records a failure, and returns the delay before the next attempt. */
  long onFailure(MeridianException error, long nowMs) {
    failingMs += failures == 0 ? 0 : Math.min(nowMs - lastFailureMs, MAX_STEP_MS);
    lastFailureMs = nowMs;
    return Math.max(backoffMs(failures++), error.retryAfter().toMillis());
  }

  int failures() {
    return failures;
  }

  long failingMs() {
    return failingMs;
  }

  /** Restarts the elapsed time, but not the backoff. */
  void restartClock(long nowMs) {
    failingMs = 0;
    lastFailureMs = nowMs;
  }

  void reset() {
    failures = 0;
    failingMs = 0;
  }

  MeridianException timeout(MeridianException last) {
    if (last.is("QUOTA_EXCEEDED") || last.is("UNAUTHENTICATED")) {
      return last;
    }
    return Errors.unreachable("gave up after retrying for " + failingMs / 1000 + " s (last error: " + last.getMessage()
        + "); check that a node is running at that address and is ready");
  }
}
