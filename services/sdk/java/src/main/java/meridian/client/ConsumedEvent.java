package meridian.client;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.function.LongPredicate;

/** An event with its position in the stream. The application may keep and modify its byte arrays. */
public final class ConsumedEvent {
  static final long NO_STREAM_OFFSET = -1;

  final Event event;
  /** Time at which the event was stored, as a hybrid logical clock. */
  final long hlc;
  /** Extends the handler's time limit to a number of milliseconds from now. It is set only for a worker's event. */
  LongPredicate extender;
  private final Lane lane;
  private final long offset;
  private final long streamOffset;
  private final int tries;
  private final boolean mayBeRepeated;

  ConsumedEvent(Event event, Lane lane, long offset, long streamOffset, long hlc, int tries, boolean mayBeRepeated) {
    this.event = event;
    this.lane = lane;
    this.offset = offset;
    this.streamOffset = streamOffset;
    this.hlc = hlc;
    this.tries = tries;
    this.mayBeRepeated = mayBeRepeated;
  }

  ConsumedEvent withMayBeRepeated(boolean value) {
    return new ConsumedEvent(event, lane, offset, streamOffset, hlc, tries, value);
  }

  /** Returns the key, or null if the event has none. */
  public byte[] key() {
    return event.key;
  }

  /** Returns the value, or null for a tombstone. */
  public byte[] value() {
    return event.value;
  }

  /** Returns the key decoded as UTF-8, or null. */
  public String keyText() {
    return Event.decode(event.key);
  }

  /** Returns the value decoded as UTF-8, or null for a tombstone. */
  public String text() {
    return Event.decode(event.value);
  }

  public List<Header> headers() {
    return event.headers;
  }

  /** Returns the last header with this name. */
  public Optional<Header> header(String name) {
    return event.headers.stream().filter(header -> header.name().equals(name)).reduce((_, later) -> later);
  }

  public Instant time() {
    return Instant.ofEpochMilli(event.timeMs);
  }

  public Lane lane() {
    return lane;
  }

  public long offset() {
    return offset;
  }

  /** Returns the Kafka offset in a home stream or an ordered stream, which is the same in every region. It is empty in a work queue. */
  public OptionalLong streamOffset() {
    return streamOffset == NO_STREAM_OFFSET ? OptionalLong.empty() : OptionalLong.of(streamOffset);
  }

  /** Returns the number of this attempt in a work queue, starting at 1. It is always 1 for other consumers. */
  public int tries() {
    return tries;
  }

  /** Returns true if a member of the group, or a worker of the queue, may have processed the event before. */
  public boolean mayBeRepeated() {
    return mayBeRepeated;
  }

  /**
   * Lets a queue worker's handler run for this long from now, even beyond {@link QueueWorker.Builder#maxHandling}. It never shortens the
   * limit. Any thread may call it.
   *
   * @return false if it is too late, because the attempt has ended or its handler was interrupted
   * @throws IllegalStateException if the event is not from a work queue
   */
  public boolean extendTimeLimit(Duration time) {
    if (extender == null) {
      throw new IllegalStateException("cannot extend the time limit of " + this + ": it is not from a work queue");
    }
    return extender.test(Arguments.timeout("time", time).toMillis());
  }

  /** Describes the event's position. It omits the content, so that it is safe to log. */
  @Override
  public String toString() {
    return "event " + offset + " of lane " + lane;
  }
}
