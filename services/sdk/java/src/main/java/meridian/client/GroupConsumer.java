package meridian.client;

import io.grpc.Status.Code;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import meridian.client.GroupState.Assignment;
import meridian.v1.GroupScope;
import meridian.v1.HeartbeatRequest;
import meridian.v1.StreamRef;
import meridian.v1.SubscribeStart;

/**
 * A member of a consumer group. Delivery is at least once: an event counts as processed when the next one is requested, so an event whose
 * processing threw is not committed. Heartbeats run in the background. One thread reads at a time. Any thread may commit, pause, resume
 * and close.
 */
public final class GroupConsumer implements Iterable<ConsumedEvent>, AutoCloseable {
  private static final long CLOSE_TIMEOUT_MS = 30_000;

  private final Client client;
  private final HeartbeatRequest template;
  private final long commitIntervalMs;
  private final boolean isAutoCommit;
  private final Consumer<List<Integer>> onAssigned;
  private final Consumer<List<Integer>> onRevoked;
  private final Consumer<List<Integer>> onLost;
  private final Consumer<GapException> onGap;
  private final Consumer<FilterFailure> onFilterFailure;
  /** Null if the application has its own handler. */
  private final GapPolicy gapPolicy;
  private final GroupMember member;
  /** Also the lock for the fields below. It is not held while the reading thread waits or runs application code. */
  private final GroupState state;
  private final Signal wakeup = new Signal();
  private final CompletableFuture<Void> closed = new CompletableFuture<>();
  private Subscription subscription;
  /** The gap that every read throws, with {@link GapPolicy#STOP}. */
  private GapException stoppedAt;
  /** The state's read version that the subscription and the announced partitions reflect. */
  private int version = -1;
  /** The thread that is in a poll or is processing an event. */
  private Thread reader;
  private Thread closer;

  private GroupConsumer(Builder builder) {
    client = builder.client;
    template = builder.template.setMember(UUID.randomUUID().toString()).build();
    commitIntervalMs = builder.commitIntervalMs;
    isAutoCommit = builder.isAutoCommit;
    onAssigned = builder.onAssigned;
    onRevoked = builder.onRevoked;
    onLost = builder.onLost;
    onGap = builder.onGap;
    onFilterFailure = Objects.requireNonNullElse(builder.onFilterFailure, new FilterFailureLog(template.getStream().getStream()));
    gapPolicy = builder.gapPolicy;
    member = new GroupMember(client.cluster, template, builder.maxHandlingMs, builder.retryTimeoutMs, wakeup);
    state = member.state;
  }

  private GroupConsumer join() {
    member.join();
    client.register(this, this::close);
    Time.daemon("commit").newThread(() -> {
      while (!Time.await(member.ended, commitIntervalMs)) {
        // With manual commits, only filtered events that directly follow the application's commit count as processed.
        if (isAutoCommit || !state.filter.isEmpty()) {
          commitOrLog();
        }
      }
    }).start();
    return this;
  }

  /** Returns the next event. Returns null after the timeout, or if the consumer is closed during the call. */
  public ConsumedEvent poll(Duration timeout) {
    checkOpen();
    return read(timeout);
  }

  /** Returns an iterator that blocks for the next event, and ends when the consumer is closed. */
  @Override
  public Iterator<ConsumedEvent> iterator() {
    checkOpen();
    return new EventIterator(this::read);
  }

  /**
   * Calls the handler for each event on a new thread, which keeps the JVM alive until the consumer is closed. If the handler throws, the
   * consumer closes without committing that event, logs the exception, and completes the future with it.
   */
  public CompletableFuture<Void> start(EventHandler handler) {
    Objects.requireNonNull(handler, "handler");
    Iterator<ConsumedEvent> events = iterator();
    return Time.startService("group " + template.getGroup(), () -> {
      try {
        while (events.hasNext()) {
          Tracing.IfPresent.handle(handler, events.next());
        }
      } finally {
        close();
      }
      return null;
    });
  }

  /**
   * Commits all delivered events, including the current one. Fails with the reason {@code PARTITIONS_LOST} if some of them will be delivered
   * again, because their partitions now belong to other members.
   */
  public void commit() {
    update(state::markAllProcessed);
    checkNotLost(member.commit());
  }

  /**
   * Commits an event that this consumer has delivered, and the earlier events of its lane. Later events stay uncommitted, unless auto-commit
   * counts them as processed. Fails with the reason {@code PARTITIONS_LOST} if the event will be delivered again.
   */
  public void commitEvent(ConsumedEvent event) {
    update(() -> {
      if (!state.hasReceived(event)) {
        throw new IllegalArgumentException("cannot commit " + event + ": this member of group " + template.getGroup() + " has not delivered it");
      }
      state.markProcessed(event);
    });
    member.commit();
    synchronized (state) {
      checkNotLost(state.isCommitted(event) ? List.of() : List.of(event.lane().partition()));
    }
  }

  /**
   * Suspends delivery from these partitions, or from all current ones if none is given. They stay assigned to this member. A pause ends
   * when its partition is reassigned, and partitions of other members are ignored.
   */
  public void pause(int... partitions) {
    update(() -> state.pause(partitions, false));
  }

  /** Like {@link #pause}, but also holds back the partitions that can share their keys after partitions were added to the stream. */
  public void pauseInKeyOrder(int... partitions) {
    update(() -> state.pause(partitions, true));
  }

  /** Resumes delivery from these partitions, or from all if none is given. */
  public void resume(int... partitions) {
    update(() -> state.resume(partitions));
  }

  private void update(Runnable change) {
    synchronized (state) {
      if (closed.isDone()) {
        throw Errors.closed("group consumer");
      }
      change.run();
    }
  }

  private void checkNotLost(List<Integer> lost) {
    if (!lost.isEmpty()) {
      throw new MeridianException(Code.ABORTED, "PARTITIONS_LOST", "partitions " + lost + " of group " + template.getGroup()
          + " were reassigned before the commit; their events will be delivered again");
    }
  }

  private ConsumedEvent read(Duration timeout) {
    long deadlineMs = EventIterator.deadlineMs(timeout);
    ConsumedEvent event = null;
    try {
      for (long delayMs = 0; ; wakeup.await(Math.min(delayMs, deadlineMs - Time.nowMs()))) {
        boolean hasChanged;
        synchronized (state) {
          reader = Thread.currentThread();
          state.onPoll(isAutoCommit, Time.nowMs());
          if (closer != null) {
            return null;
          }
          hasChanged = version != state.readVersion;
        }
        if (Thread.currentThread().isInterrupted() || member.ended.isDone()) {
          throw member.ended.isDone() ? new MeridianException(member.ended.join(), "") : Errors.interrupted();
        }
        if (hasChanged) {
          rebalance();
        }
        FilterFailure failure = null;
        try {
          synchronized (state) {
            event = deliverNext();
            delayMs = subscription == null ? Long.MAX_VALUE : subscription.delayMs();
            failure = subscription == null ? null : subscription.takeFilterFailure();
          }
        } catch (GapException gap) {
          onGap.accept(gap);
          delayMs = 0;
        }
        if (failure != null) {
          onFilterFailure.accept(failure);
        }
        if (event != null || Time.nowMs() >= deadlineMs) {
          return event;
        }
      }
    } finally {
      if (event == null) {
        synchronized (state) {
          reader = null;
          state.notifyAll();
        }
      }
    }
  }

  /** Returns null if there is no event. An event of a partition that is no longer readable is dropped: a rebalance follows. */
  private ConsumedEvent deliverNext() {
    if (stoppedAt != null) {
      throw stoppedAt;
    }
    try {
      ConsumedEvent event = subscription == null || version != state.readVersion ? null : subscription.poll();
      return event == null || !state.deliver(event.lane(), event.offset() + 1, Time.nowMs()) ? null
          : event.withMayBeRepeated(state.onReceived(event));
    } catch (GapException gap) {
      if (gapPolicy == GapPolicy.STOP) {
        stoppedAt = gap;
        throw gap;
      }
      if (state.deliver(gap.lane(), gap.next(), Time.nowMs())) {
        // A gap for which the application's own handler throws is not processed.
        if (gapPolicy != null) {
          state.onPoll(isAutoCommit, Time.nowMs());
        }
        throw gap;
      }
    } catch (MeridianException e) {
      // The heartbeats decide what happens after the stream was deleted.
      if (!e.is("STREAM_RECREATED") && !e.is("STREAM_NOT_FOUND")) {
        throw e;
      }
    }
    return null;
  }

  /** Makes commits include offsets without events. Otherwise the group would report a gap once retention deletes them. */
  private void passSkipped(Lane lane, long nextOffset) {
    if (state.skip(lane, nextOffset, Time.nowMs())) {
      state.onPoll(isAutoCommit, Time.nowMs());
    }
  }

  /** Announces changed partitions, hands over revoked ones, and restarts the subscription. If a listener throws, it is called again. */
  private void rebalance() {
    List<Assignment> lost;
    List<Assignment> revoked;
    synchronized (state) {
      lost = state.announced.values().stream().filter(each -> !state.isHeld(each)).toList();
      revoked = state.announced.values().stream().filter(each -> state.isHeld(each) && each.latest.getGiveUp()).toList();
    }
    announce(onLost, lost);
    announce(onRevoked, revoked);
    if (!revoked.isEmpty()) {
      commitOrLog();
    }
    List<Assignment> assigned;
    synchronized (state) {
      state.announced.values().removeIf(each -> lost.contains(each) || revoked.contains(each));
      if (!revoked.isEmpty()) {
        state.release(revoked);
      }
      if (state.announced.values().stream().anyMatch(each -> !state.isHeld(each) || each.latest.getGiveUp())) {
        // The partitions changed again meanwhile, so the next iteration repeats this.
        return;
      }
      assigned = state.held.values().stream().filter(each -> !state.announced.containsKey(each.partition())).toList();
      state.announced.putAll(state.held);
      version = state.readVersion;
      unsubscribe();
      List<Integer> partitions = state.readable();
      if (!partitions.isEmpty() && closer == null && stoppedAt == null) {
        subscription = new Subscription(client.cluster, SubscribeStart.newBuilder().setStream(template.getStream())
            .setCursor(state.readPosition(partitions).encode()).setCreditBytes(Subscription.DEFAULT_CREDIT_BYTES)
            .addAllOnlyPartitions(partitions).setAssignedStreamPartitions(state.streamPartitions).setFilter(state.filter).build(),
            member.retryTimeoutMs, false, wakeup);
        subscription.onSkipped = this::passSkipped;
        subscription.stopsAtGap = gapPolicy == GapPolicy.STOP;
      }
    }
    announce(onAssigned, assigned);
  }

  private static void announce(Consumer<List<Integer>> listener, List<Assignment> assignments) {
    if (!assignments.isEmpty()) {
      listener.accept(assignments.stream().map(Assignment::partition).toList());
    }
  }

  private void unsubscribe() {
    if (subscription != null) {
      subscription.disconnect();
      subscription = null;
    }
  }

  /** Only logs a failure: the commit is retried later, or the events are delivered again. */
  private void commitOrLog() {
    try {
      member.commit();
    } catch (MeridianException e) {
      Errors.LOG.log(Level.WARNING, "failed to commit the offsets of group " + template.getGroup() + ": " + e.getMessage());
    }
  }

  private void checkOpen() {
    synchronized (state) {
      // A loop of polls may be closed between two calls. Its next poll must still mark the last event as processed.
      if (closed.isDone() || closer != null && reader != Thread.currentThread()) {
        throw Errors.closed("group consumer");
      }
    }
  }

  /**
   * Commits the processed events and leaves the group, so that other members take over at once. If another thread is processing an event,
   * it first waits up to 30 s for that thread to request the next one. Closing a closed consumer does nothing.
   */
  @Override
  public void close() {
    boolean isFirst;
    synchronized (state) {
      isFirst = closer == null;
      closer = isFirst ? Thread.currentThread() : closer;
      reader = reader == Thread.currentThread() ? null : reader;
      state.notifyAll();
    }
    wakeup.run();
    Time.withoutInterruptFlag(isFirst ? this::shutDown : () -> Time.await(closed, closer == Thread.currentThread() ? 0 : Long.MAX_VALUE));
  }

  private void shutDown() {
    try {
      synchronized (state) {
        unsubscribe();
        for (long endMs = Time.nowMs() + CLOSE_TIMEOUT_MS; reader != null && reader.isAlive() && Time.nowMs() < endMs; ) {
          Time.waitOn(state, 100);
        }
      }
      if (!member.ended.isDone()) {
        member.commit();
      }
    } finally {
      try {
        member.leave();
      } catch (MeridianException e) {
        Errors.LOG.log(Level.WARNING, "failed to leave group " + template.getGroup() + ": " + e.getMessage());
      }
      client.unregister(this);
      closed.complete(null);
    }
  }

  /** The settings of a group member. Its listeners run on the reading thread, and get partition numbers. */
  public static final class Builder {
    private final Client client;
    private final HeartbeatRequest.Builder template = HeartbeatRequest.newBuilder().setSessionTimeoutMs(10_000).setHost(QueueWorker.HOST);
    private long maxHandlingMs = 300_000;
    private long retryTimeoutMs = Cluster.OUTAGE_TIMEOUT_MS;
    private long commitIntervalMs = 5000;
    private boolean isAutoCommit = true;
    private Consumer<List<Integer>> onAssigned = partitions -> {};
    private Consumer<List<Integer>> onRevoked = partitions -> {};
    private Consumer<List<Integer>> onLost = partitions -> {};
    private Consumer<GapException> onGap = GapPolicy.SKIP::apply;
    private GapPolicy gapPolicy = GapPolicy.SKIP;
    private Consumer<FilterFailure> onFilterFailure;

    Builder(Client client, StreamRef stream, String group) {
      this.client = client;
      template.setStream(stream).setGroup(group).setAppliesFilter(true);
    }

    /** Sets where a new group starts. The default is the earliest event. */
    public Builder from(Start start) {
      template.setStart(start.position);
      return this;
    }

    /**
     * Delivers only the events that match a CEL expression, such as {@code headers.type == "refund"}. A new group stores it, and an existing
     * group must have the same one. A member without it uses the group's filter.
     */
    public Builder filter(String expression) {
      template.setFilter(Objects.requireNonNull(expression, "expression"));
      return this;
    }

    /** Replaces the warning about events on which the filter cannot be evaluated. The handler runs before the position passes them. */
    public Builder onFilterFailure(Consumer<FilterFailure> handler) {
      onFilterFailure = Objects.requireNonNull(handler, "handler");
      return this;
    }

    /** Enables static membership: a process that restarts with this name within the session timeout keeps its partitions. */
    public Builder instance(String name) {
      template.setInstance(Objects.requireNonNull(name, "name"));
      return this;
    }

    /** Makes the members of all regions one group, which fails over between regions. By default, each region has its own group. */
    public Builder global() {
      template.setScope(GroupScope.GROUP_SCOPE_GLOBAL);
      return this;
    }

    /** Sets how long the partitions of a crashed member wait for another one. The default is 10 s. */
    public Builder sessionTimeout(Duration timeout) {
      template.setSessionTimeoutMs(Arguments.between("sessionTimeout", timeout, Duration.ofSeconds(1), Duration.ofMinutes(30)).toMillis());
      return this;
    }

    /** Sets how long one event may take before the member loses its partitions. The default is 5 minutes. */
    public Builder maxHandling(Duration timeout) {
      maxHandlingMs = Arguments.timeout("maxHandling", timeout).toMillis();
      return this;
    }

    /** Sets how long the joined member retries while no node serves it. The default is 2 minutes. */
    public Builder retryTimeout(Duration timeout) {
      retryTimeoutMs = Arguments.timeout("retryTimeout", timeout).toMillis();
      return this;
    }

    /** Sets the auto-commit interval. The default is 5 s. */
    public Builder commitInterval(Duration interval) {
      commitIntervalMs = Arguments.timeout("commitInterval", interval).toMillis();
      isAutoCommit = true;
      return this;
    }

    /** Disables auto-commit, so that only {@link GroupConsumer#commit()} and {@link GroupConsumer#commitEvent} commit delivered events. */
    public Builder manualCommit() {
      isAutoCommit = false;
      return this;
    }

    /** Sets a listener that runs before the first event of new partitions. */
    public Builder onAssigned(Consumer<List<Integer>> listener) {
      onAssigned = Objects.requireNonNull(listener, "listener");
      return this;
    }

    /** Sets a listener that runs before a rebalance hands partitions over. It can still commit. */
    public Builder onRevoked(Consumer<List<Integer>> listener) {
      onRevoked = Objects.requireNonNull(listener, "listener");
      return this;
    }

    /** Sets a listener for partitions that another member may already own. */
    public Builder onLost(Consumer<List<Integer>> listener) {
      onLost = Objects.requireNonNull(listener, "listener");
      return this;
    }

    /** Chooses what happens if events were deleted before the group read them. The default is {@link GapPolicy#SKIP}. */
    public Builder gapPolicy(GapPolicy policy) {
      onGap = Objects.requireNonNull(policy, "policy")::apply;
      gapPolicy = policy;
      return this;
    }

    /** Replaces the {@link #gapPolicy} with a handler. The member then continues after the gap. */
    public Builder onGap(Consumer<GapException> handler) {
      onGap = Objects.requireNonNull(handler, "handler");
      gapPolicy = null;
      return this;
    }

    /** Joins the group, and creates it if necessary. */
    public GroupConsumer build() {
      return new GroupConsumer(this).join();
    }
  }
}
