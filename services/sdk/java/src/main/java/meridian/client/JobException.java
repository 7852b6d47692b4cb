package meridian.client;

import java.time.Duration;
import java.util.Objects;

/** Thrown by a queue worker's handler to override the queue's retry settings for one event. */
public final class JobException extends RuntimeException {
  private static final long serialVersionUID = 1;

  /** Null to reject the event. */
  final Duration delay;

  private JobException(String reason, Duration delay) {
    super(Objects.requireNonNull(reason, "reason"));
    this.delay = delay;
  }

  /** Moves the event to the dead-letter queue without further attempts. */
  public static JobException reject(String reason) {
    return new JobException(reason, null);
  }

  /** Retries the event after a delay of at most 15 minutes. */
  public static JobException retryAfter(Duration delay, String reason) {
    return new JobException(reason, Arguments.between("delay", delay, Duration.ZERO, Duration.ofMinutes(15)));
  }
}
