package meridian.client;

import io.grpc.MethodDescriptor;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicBoolean;
import meridian.client.Leases.Job;
import meridian.client.Leases.Update;
import meridian.client.Nodes.Node;
import meridian.v1.GiveBack;
import meridian.v1.LeasedEvent;
import meridian.v1.ReceiveRequest;
import meridian.v1.ReceiveResponse;
import meridian.v1.SettleRequest;
import meridian.v1.SettleResponse;
import meridian.v1.Settlement;
import meridian.v1.StoredEvent;
import meridian.v1.StreamRef;

/**
 * Processes the events of a work queue, and extends their leases while its handlers run. An event is acknowledged if the handler returns,
 * and retried if it throws. Throw a {@link JobException} to reject the event or to choose the delay. A worker is thread-safe.
 *
 * <p>The worker interrupts a handler that exceeds its time limit, loses its lease or outlasts a shutdown. That attempt fails even if the
 * handler then returns normally.
 */
public final class QueueWorker implements AutoCloseable {
  static final MethodDescriptor<ReceiveRequest, ReceiveResponse> RECEIVE =
      Rpc.method("QueueService/Receive", ReceiveRequest.getDefaultInstance(), ReceiveResponse.getDefaultInstance());
  static final MethodDescriptor<SettleRequest, SettleResponse> SETTLE =
      Rpc.method("QueueService/Settle", SettleRequest.getDefaultInstance(), SettleResponse.getDefaultInstance());
  /** The name that operators see. InetAddress.getLocalHost can block for seconds. */
  static final String HOST = System.getenv().getOrDefault("HOSTNAME", System.getenv().getOrDefault("COMPUTERNAME", "java"));
  /** A stopping worker lets its last Receive call run for this long, because events in a cancelled response would stay leased. */
  private static final long RECEIVE_GRACE_MS = 500;
  /** Time for which a stopping worker retries its last settlements. */
  private static final long SETTLE_GRACE_MS = 10_000;
  /** Time for which a forced shutdown lets interrupted handlers clean up. */
  private static final long CLEANUP_GRACE_MS = 5000;
  private static final long DEADLINE_POLL_INTERVAL_MS = 100;

  private final Client client;
  private final Cluster cluster;
  private final ReceiveRequest template;
  private final int concurrency;
  private final long maxHandlingMs;
  private final long retryTimeoutMs;
  private final Leases leases = new Leases();
  private final Signal wakeup = new Signal();
  private final AtomicBoolean isStarted = new AtomicBoolean();
  /** Completes when the worker must take no more events, with the error or null. */
  private final CompletableFuture<MeridianException> stopping = new CompletableFuture<>();
  private final CompletableFuture<Void> stopped = new CompletableFuture<>();
  private volatile boolean isReceiving = true;
  /** The region that last answered. Other regions reject the worker's calls, unless the queue is global. */
  private volatile String region = "";
  /** The region that the last rejection named. */
  private volatile String redirect;

  private QueueWorker(Builder builder) {
    client = builder.client;
    cluster = client.cluster;
    template = builder.template.setWorkerId(UUID.randomUUID().toString()).build();
    concurrency = builder.concurrency;
    maxHandlingMs = builder.maxHandlingMs;
    retryTimeoutMs = builder.retryTimeoutMs;
    stopping.thenRun(wakeup);
  }

  /**
   * Starts calling the handler, on up to {@link Builder#concurrency} threads. The worker keeps the JVM alive until it stops. The future
   * completes when the worker is closed, or exceptionally if the cluster rejects the worker or {@link Builder#retryTimeout} expires.
   */
  public CompletableFuture<Void> start(EventHandler handler) {
    Objects.requireNonNull(handler, "handler");
    if (isStarted.getAndSet(true)) {
      throw stopping.isDone() ? Errors.closed("worker") : new IllegalStateException("the worker is already running");
    }
    return Time.startService("worker of queue " + template.getGroup(), () -> {
      ExecutorService handlers = Executors.newCachedThreadPool(Time.daemon("handler"));
      Time.daemon("settle").newThread(this::settleAll).start();
      Time.daemon("deadlines").newThread(this::enforceDeadlines).start();
      try {
        receiveAll(handler, handlers);
      } catch (Throwable e) {
        stopping.complete(Errors.unexpected(e));
      }
      isReceiving = false;
      stopped.join();
      handlers.shutdown();
      client.unregister(this);
      if (stopping.join() != null) {
        throw stopping.join();
      }
      return null;
    });
  }

  private void receiveAll(EventHandler handler, ExecutorService handlers) {
    Retry retry = new Retry();
    int stalled = 0;
    while (!stopping.isDone()) {
      int free = concurrency - leases.running();
      if (free == 0) {
        wakeup.await(Long.MAX_VALUE);
        continue;
      }
      try {
        ReceiveResponse response = receive(Math.min(free, Leases.MAX_EVENTS_PER_CALL));
        stalled = Subscription.logStalled(response.getStalledList(), stalled);
        retry.reset();
        for (LeasedEvent leased : response.getEventsList()) {
          Job job = new Job(leased, Time.nowMs(), maxHandlingMs);
          leases.add(job);
          handlers.execute(() -> {
            Settlement.Builder outcome = leases.onStarted(job) && !stopping.isDone() ? handle(handler, job) : Leases.untried();
            leases.onFinished(job, outcome, Time.nowMs());
            wakeup.run();
          });
        }
        // Pause if the node does not long-poll, to avoid a busy loop.
        Time.await(stopping, response.getEventsCount() == 0 ? 20 : 0);
      } catch (MeridianException e) {
        Time.await(stopping, delayAfter(e, retry));
      }
    }
  }

  private ReceiveResponse receive(int count) {
    Node node = cluster.nodes.pick(redirect);
    ReceiveRequest request = template.toBuilder().setMaxEvents(count).setRegion(region).setFailedOver(node != cluster.nodes.first).build();
    long sentMs = Time.nowMs();
    var call = cluster.unary(node, RECEIVE, request, Cluster.ATTEMPT_TIMEOUT_MS, wakeup);
    while (!call.done.isDone() && !stopping.isDone()) {
      wakeup.await(Long.MAX_VALUE);
    }
    if (!Time.await(call.done, sentMs + RECEIVE_GRACE_MS - Time.nowMs())) {
      call.cancel();
    }
    ReceiveResponse response = call.await();
    region = response.getRegion();
    return response;
  }

  private Settlement.Builder handle(EventHandler handler, Job job) {
    LeasedEvent leased = job.leased;
    StoredEvent stored = leased.getEvent();
    List<Header> headers = Header.listOf(stored.getHeadersList());
    ConsumedEvent event = new ConsumedEvent(new Event(stored.hasKey() ? stored.getKey().toByteArray() : null,
        stored.hasValue() ? stored.getValue().toByteArray() : null, headers, stored.getTimestampMs(), Event.UNSET),
        Lane.of(leased.getLane()), stored.getOffset(), ConsumedEvent.NO_STREAM_OFFSET, leased.getHlc(), leased.getTries(), leased.getTries() > 1);
    event.extender = timeMs -> leases.extend(job, Time.nowMs(), timeMs);
    try {
      Tracing.IfPresent.handle(handler, event);
      return Settlement.newBuilder().setDone(true);
    } catch (JobException e) {
      return e.delay == null ? Settlement.newBuilder().setReject(shorten(e.getMessage()))
          : Settlement.newBuilder().setGiveBack(GiveBack.newBuilder().setDelayMs(e.delay.toMillis()).setReason(shorten(e.getMessage())));
    } catch (Throwable e) {
      Errors.LOG.log(Level.WARNING, "attempt " + event.tries() + " of " + event + " failed in queue " + template.getGroup(), e);
      return Settlement.newBuilder().setGiveBack(GiveBack.newBuilder().setReason(shorten(e.toString())));
    }
  }

  private static String shorten(String reason) {
    return reason.substring(0, Math.min(reason.length(), 1000));
  }

  /** Runs on its own thread, because the others can block in a call. */
  private void enforceDeadlines() {
    while (!Time.await(stopped, DEADLINE_POLL_INTERVAL_MS)) {
      if (leases.abandonOverdue(Time.nowMs())) {
        wakeup.run();
      }
    }
  }

  /** Sends outcomes and extensions until the worker has stopped and holds no more events. */
  private void settleAll() {
    Retry retry = new Retry();
    try {
      while (isReceiving || !leases.isEmpty()) {
        List<Update> updates;
        synchronized (leases) {
          updates = leases.due(Time.nowMs());
          if (updates.isEmpty()) {
            Time.waitOn(leases, 100);
            continue;
          }
        }
        long sentMs = Time.nowMs();
        try {
          SettleRequest request = SettleRequest.newBuilder().setStream(template.getStream()).setGroup(template.getGroup()).setRegion(region)
              .addAllSettlements(updates.stream().map(Update::settlement).toList()).build();
          leases.onSettled(updates, cluster.attempt(cluster.nodes.pick(redirect), SETTLE, request).getLeasesList(), sentMs);
          retry.reset();
        } catch (MeridianException e) {
          Time.await(stopped, delayAfter(e, retry));
          if (stopping.isDone() && leases.running() == 0 && retry.failingMs() >= SETTLE_GRACE_MS) {
            throw e;
          }
        }
      }
    } catch (Throwable e) {
      Errors.LOG.log(Level.WARNING, "failed to settle events of queue " + template.getGroup() + ", which will be delivered again: " + e);
      stopping.complete(Errors.unexpected(e));
      leases.cancelAll("the worker failed", Time.nowMs());
    }
    stopped.complete(null);
  }

  /** Returns the delay before a failed call is retried, or throws the error if it is final. */
  private long delayAfter(MeridianException error, Retry retry) {
    redirect = error.details().get("region");
    if (error.is("QUOTA_EXCEEDED")) {
      retry.reset();
    }
    long delayMs = retry.onFailure(error, Time.nowMs());
    // Receive creates the queue, and a stream that existed may be recreated.
    boolean mayReappear = error.is("GROUP_NOT_FOUND") || !region.isEmpty() && (error.is("STREAM_NOT_FOUND") || error.is("STREAM_RECREATED"));
    if (!error.isRetryable() && !mayReappear || retry.failingMs() >= (error.isRetryable() ? retryTimeoutMs : Cluster.OUTAGE_TIMEOUT_MS)) {
      throw error.isRetryable() ? retry.timeout(error) : error;
    }
    return delayMs;
  }

  /** Closes the worker with a timeout of 30 s. */
  @Override
  public void close() {
    close(Duration.ofSeconds(30));
  }

  /**
   * Stops taking events, waits for the running handlers, and reports their outcomes. Handlers that still run after the timeout are
   * interrupted, and their events are retried. If a handler calls this method, it returns without waiting. Closing a closed worker does
   * nothing.
   */
  public void close(Duration timeout) {
    stopping.complete(null);
    if (!isStarted.getAndSet(true)) {
      stopped.complete(null);
      client.unregister(this);
    }
    Time.withoutInterruptFlag(() -> {
      if (!leases.isHandlerThread() && !Time.await(stopped, timeout.toMillis())) {
        leases.cancelAll("the worker was closed", Time.nowMs() + CLEANUP_GRACE_MS);
        Time.await(stopped, SETTLE_GRACE_MS);
      }
    });
  }

  /** The settings of a worker. */
  public static final class Builder {
    private final Client client;
    private final ReceiveRequest.Builder template = ReceiveRequest.newBuilder().setWaitMs(20_000).setWorker(HOST);
    private int concurrency = 10;
    private long maxHandlingMs = 300_000;
    private long retryTimeoutMs = Cluster.OUTAGE_TIMEOUT_MS;

    Builder(Client client, StreamRef stream, String queue) {
      this.client = client;
      template.setStream(stream).setGroup(queue);
    }

    /** Sets how many events are processed at the same time. The default is 10. */
    public Builder concurrency(int events) {
      concurrency = Arguments.between("concurrency", events, 1, 10_000);
      return this;
    }

    /**
     * Sets the time limit for one event, which {@link ConsumedEvent#extendTimeLimit} can extend. At the limit, the attempt fails and its
     * handler is interrupted. A handler that keeps running no longer counts towards the concurrency. The default is 5 minutes.
     */
    public Builder maxHandling(Duration timeout) {
      maxHandlingMs = Arguments.timeout("maxHandling", timeout).toMillis();
      return this;
    }

    /** Sets how long the events of a crashed worker wait before they are delivered again. The default is the queue's setting. */
    public Builder lease(Duration duration) {
      template.setLeaseMs(Arguments.between("lease", duration, Duration.ofSeconds(1), Duration.ofHours(12)).toMillis());
      return this;
    }

    /** Sets how long the worker retries while no node serves it. The default is 2 minutes. */
    public Builder retryTimeout(Duration timeout) {
      retryTimeoutMs = Arguments.timeout("retryTimeout", timeout).toMillis();
      return this;
    }

    /** Sets the name that operators see as the holder of a lease. The default is the environment variable {@code HOSTNAME}. */
    public Builder name(String name) {
      template.setWorker(Objects.requireNonNull(name, "name"));
      return this;
    }

    /** Returns the worker. Once it is started, it creates the queue with default settings if necessary. */
    public QueueWorker build() {
      QueueWorker worker = new QueueWorker(this);
      client.register(worker, worker::close);
      return worker;
    }
  }
}
