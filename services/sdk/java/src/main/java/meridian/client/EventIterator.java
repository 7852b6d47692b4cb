package meridian.client;

import java.time.Duration;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.function.Function;

/** Adapts a consumer's poll method, which returns null at the end, to a blocking iterator. */
final class EventIterator implements Iterator<ConsumedEvent> {
  static final Duration FOREVER = Duration.ofDays(365_000);

  private final Function<Duration, ConsumedEvent> poll;
  private ConsumedEvent next;

  EventIterator(Function<Duration, ConsumedEvent> poll) {
    this.poll = poll;
  }

  /** Returns the time at which a poll with this timeout ends. */
  static long deadlineMs(Duration timeout) {
    return Time.nowMs() + (timeout.compareTo(FOREVER) < 0 ? timeout : FOREVER).toMillis();
  }

  @Override
  public boolean hasNext() {
    next = next == null ? poll.apply(FOREVER) : next;
    return next != null;
  }

  @Override
  public ConsumedEvent next() {
    if (!hasNext()) {
      throw new NoSuchElementException("the consumer has no more events");
    }
    ConsumedEvent event = next;
    next = null;
    return event;
  }
}
