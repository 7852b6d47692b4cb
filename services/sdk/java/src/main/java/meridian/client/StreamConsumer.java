package meridian.client;

import java.time.Duration;
import java.time.Instant;
import java.util.Iterator;
import java.util.Objects;
import java.util.function.Consumer;
import meridian.v1.GroupStart;
import meridian.v1.StreamRef;
import meridian.v1.SubscribeStart;

/**
 * Reads the events of all partitions and regions, once each and in order within each lane. It resumes after node and region failures.
 * One thread reads at a time. Any thread may call {@link #close()}, which ends that thread's loop.
 */
public final class StreamConsumer implements Iterable<ConsumedEvent>, AutoCloseable {
  private final Client client;
  private final Signal wakeup = new Signal();
  /** Also the lock, which is not held while the reading thread waits or runs application code. */
  private final Subscription subscription;
  private final Consumer<GapException> onGap;
  private final Consumer<FilterFailure> onFilterFailure;
  private volatile boolean isClosed;

  private StreamConsumer(Builder builder) {
    client = builder.client;
    onGap = builder.onGap;
    onFilterFailure = Objects.requireNonNullElse(builder.onFilterFailure, new FilterFailureLog(builder.request.getStream().getStream()));
    subscription = new Subscription(client.cluster, builder.request(), builder.timeoutMs, builder.untilCaughtUp, wakeup);
    subscription.stopsAtGap = builder.stopsAtGap;
  }

  /** Waits for the start position, so that a consumer that starts at the end gets every event that is published after this call. */
  private StreamConsumer start() {
    try {
      while (!subscription.start()) {
        wakeup.await(subscription.delayMs());
      }
      client.register(this, this::close);
      return this;
    } catch (MeridianException e) {
      subscription.disconnect();
      throw e;
    }
  }

  /**
   * Returns the next event. Returns null after the timeout, if the consumer is closed during the call, or if it was built with
   * {@link Builder#untilCaughtUp()} and has caught up. After an exception, another call resumes at the same position.
   */
  public ConsumedEvent poll(Duration timeout) {
    checkOpen();
    return read(timeout);
  }

  /** Returns an iterator that blocks for the next event. It ends when the consumer is closed or has caught up. */
  @Override
  public Iterator<ConsumedEvent> iterator() {
    checkOpen();
    return new EventIterator(this::read);
  }

  /** Returns the position after the last delivered event. Store it together with the result of processing that event. */
  public Cursor cursor() {
    synchronized (subscription) {
      return subscription.cursor();
    }
  }

  private ConsumedEvent read(Duration timeout) {
    // Reading the clock for each event would be a noticeable cost.
    long deadlineMs = 0;
    while (!Thread.currentThread().isInterrupted()) {
      long delayMs;
      FilterFailure failure;
      try {
        synchronized (subscription) {
          ConsumedEvent event = isClosed ? null : subscription.poll();
          if (event != null || isClosed || subscription.isFinished()) {
            return event;
          }
          delayMs = subscription.delayMs();
          failure = subscription.takeFilterFailure();
        }
      } catch (GapException gap) {
        onGap.accept(gap);
        continue;
      }
      if (failure != null) {
        onFilterFailure.accept(failure);
      }
      deadlineMs = deadlineMs == 0 ? EventIterator.deadlineMs(timeout) : deadlineMs;
      if (Time.nowMs() >= deadlineMs) {
        return null;
      }
      wakeup.await(Math.min(delayMs, deadlineMs - Time.nowMs()));
    }
    throw Errors.interrupted();
  }

  private void checkOpen() {
    if (isClosed) {
      throw Errors.closed("consumer");
    }
  }

  @Override
  public void close() {
    isClosed = true;
    synchronized (subscription) {
      subscription.disconnect();
    }
    wakeup.run();
    client.unregister(this);
  }

  /** The settings of a consumer. */
  public static final class Builder {
    private final Client client;
    private final SubscribeStart.Builder request = SubscribeStart.newBuilder().setCreditBytes(Subscription.DEFAULT_CREDIT_BYTES);
    private GroupStart from = Start.earliest().position;
    private long timeoutMs = Cluster.OUTAGE_TIMEOUT_MS;
    private boolean untilCaughtUp;
    private Consumer<GapException> onGap = GapPolicy.REPORT::apply;
    private boolean stopsAtGap;
    private Consumer<FilterFailure> onFilterFailure;

    Builder(Client client, StreamRef stream) {
      this.client = client;
      request.setStream(stream);
    }

    /** Sets the start position. The default is the earliest event. */
    public Builder from(Start start) {
      from = start.position;
      return this;
    }

    /** Omits events with an earlier timestamp. A cursor does not record this filter, so set it to resume a consumer that started at a time. */
    public Builder notBefore(Instant time) {
      request.setNotBeforeMs(Math.max(time.toEpochMilli(), 0));
      return this;
    }

    /** Delivers only the latest stored event of each key, and then new events. A null value deletes its key. */
    public Builder latestByKey() {
      request.setLatestByKey(true);
      return this;
    }

    /** Delivers only the events that match a CEL expression, such as {@code headers.type == "refund"}. A cursor does not record it. */
    public Builder filter(String expression) {
      request.setFilter(Objects.requireNonNull(expression, "expression"));
      return this;
    }

    /** Replaces the warning about events on which the filter cannot be evaluated. The handler runs before the position passes them. */
    public Builder onFilterFailure(Consumer<FilterFailure> handler) {
      onFilterFailure = Objects.requireNonNull(handler, "handler");
      return this;
    }

    /** Ends the iteration once all events that the region stores have been delivered. */
    public Builder untilCaughtUp() {
      untilCaughtUp = true;
      return this;
    }

    /** Chooses what happens if events were deleted before they were read. The default is {@link GapPolicy#REPORT}. */
    public Builder gapPolicy(GapPolicy policy) {
      onGap = Objects.requireNonNull(policy, "policy")::apply;
      stopsAtGap = policy == GapPolicy.STOP;
      return this;
    }

    /** Replaces the {@link #gapPolicy} with a handler, which runs on the reading thread. The consumer then continues after the gap. */
    public Builder onGap(Consumer<GapException> handler) {
      onGap = Objects.requireNonNull(handler, "handler");
      stopsAtGap = false;
      return this;
    }

    /** Limits the size of the batches that are fetched ahead. The default is 8 MiB. */
    public Builder prefetchBytes(int bytes) {
      request.setCreditBytes(Arguments.between("prefetchBytes", bytes, 1024, 1 << 30));
      return this;
    }

    /** Sets how long the consumer retries while no node is reachable. The default is 2 minutes. */
    public Builder retryTimeout(Duration timeout) {
      timeoutMs = Arguments.timeout("retryTimeout", timeout).toMillis();
      return this;
    }

    /** Subscribes, and returns the consumer once its start position is fixed. */
    public StreamConsumer build() {
      return new StreamConsumer(this).start();
    }

    private SubscribeStart request() {
      SubscribeStart.Builder start = request.clone();
      switch (from.getFromCase()) {
        case CURSOR -> start.setCursor(from.getCursor());
        case LATEST -> start.setLatest(from.getLatest());
        case TIME_MS -> start.setTimeMs(from.getTimeMs()).setNotBeforeMs(Math.max(from.getTimeMs(), start.getNotBeforeMs()));
        default -> start.setEarliest(from.getEarliest());
      }
      return start.build();
    }
  }
}
