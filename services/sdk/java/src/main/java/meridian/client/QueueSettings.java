package meridian.client;

import java.time.Duration;
import java.util.Objects;
import java.util.Optional;

/** The configuration of a work queue. It is immutable: each {@code with} method returns a copy. */
public final class QueueSettings {
  private static final Duration MAX_DELAY = Duration.ofMinutes(15);

  final meridian.v1.QueueSettings proto;
  /** Null keeps the filter of an existing queue, and an empty string removes it. */
  final String filter;

  private QueueSettings(meridian.v1.QueueSettings proto, String filter) {
    this.proto = proto;
    this.filter = filter;
  }

  /** Returns the settings that a node has reported. */
  static QueueSettings of(meridian.v1.QueueSettings proto, String filter) {
    return new QueueSettings(proto, filter.isEmpty() ? null : filter);
  }

  private QueueSettings with(meridian.v1.QueueSettings.Builder changed) {
    return new QueueSettings(changed.build(), filter);
  }

  /** Returns the settings with which a worker creates a missing queue. */
  public static QueueSettings defaults() {
    return new QueueSettings(meridian.v1.QueueSettings.newBuilder().setLeaseMs(30_000).setMaxTries(5).setRetryAfterMs(1000).build(), null);
  }

  public Duration lease() {
    return Duration.ofMillis(proto.getLeaseMs());
  }

  public int maxTries() {
    return proto.getMaxTries();
  }

  public Duration retryDelay() {
    return Duration.ofMillis(proto.getRetryAfterMs());
  }

  public Duration deliveryDelay() {
    return Duration.ofMillis(proto.getDelayMs());
  }

  public boolean isOrderedByKey() {
    return proto.getOrderedByKey();
  }

  /** Returns the name of the dead-letter stream. It is empty if the cluster is to choose the name. */
  public Optional<String> deadLetterStream() {
    return Optional.of(proto.getDeadLetters()).filter(name -> !name.isEmpty());
  }

  public Optional<String> filter() {
    return Optional.ofNullable(filter).filter(expression -> !expression.isEmpty());
  }

  /** Sets how long the events of a crashed worker wait before they are delivered again. The default is 30 s. */
  public QueueSettings withLease(Duration lease) {
    return with(proto.toBuilder().setLeaseMs(Arguments.between("lease", lease, Duration.ofSeconds(1), Duration.ofHours(12)).toMillis()));
  }

  /** Sets the number of attempts after which an event moves to the dead-letter queue. The default is 5. */
  public QueueSettings withMaxTries(int tries) {
    return with(proto.toBuilder().setMaxTries(Arguments.between("maxTries", tries, 1, 1000)));
  }

  /** Sets the delay before the first retry, which doubles with each further one up to 15 minutes. The default is 1 s. */
  public QueueSettings withRetryDelay(Duration delay) {
    return with(proto.toBuilder().setRetryAfterMs(Arguments.between("retryDelay", delay, Duration.ofMillis(1), MAX_DELAY).toMillis()));
  }

  /** Sets the delay between storing an event and its first delivery, which is at most 15 minutes. */
  public QueueSettings withDeliveryDelay(Duration delay) {
    return with(proto.toBuilder().setDelayMs(Arguments.between("deliveryDelay", delay, Duration.ZERO, MAX_DELAY).toMillis()));
  }

  /** If true, events with the same key are delivered one at a time and in order. */
  public QueueSettings withOrderedByKey(boolean isOrdered) {
    return with(proto.toBuilder().setOrderedByKey(isOrdered));
  }

  /** Sets the stream that receives failed events, which is created if necessary. The default is {@code STREAM.QUEUE.dead}. */
  public QueueSettings withDeadLetterStream(String name) {
    return with(proto.toBuilder().setDeadLetters(Objects.requireNonNull(name, "name")));
  }

  /**
   * Delivers only the events that match a CEL expression. An event on which it cannot be evaluated moves to the dead-letter queue. An empty
   * string removes the filter. By default, an existing queue keeps its filter.
   */
  public QueueSettings withFilter(String expression) {
    return new QueueSettings(proto, Objects.requireNonNull(expression, "expression"));
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof QueueSettings settings && proto.equals(settings.proto) && filter().equals(settings.filter());
  }

  @Override
  public int hashCode() {
    return proto.hashCode();
  }

  @Override
  public String toString() {
    return "QueueSettings[lease=" + lease() + ", maxTries=" + maxTries() + ", retryDelay=" + retryDelay() + ", deliveryDelay=" + deliveryDelay()
        + ", orderedByKey=" + isOrderedByKey() + deadLetterStream().map(name -> ", deadLetterStream=" + name).orElse("")
        + filter().map(expression -> ", filter=" + expression).orElse("") + "]";
  }
}
