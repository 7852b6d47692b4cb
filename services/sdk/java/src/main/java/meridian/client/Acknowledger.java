package meridian.client;

import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * Completes a publisher's futures in order, on a thread of its own, so that the application's callbacks never stall the network. An event's
 * memory is released after its callbacks, so slow callbacks slow down the senders instead of filling the heap.
 */
final class Acknowledger implements PublishListener {
  /** Number of failures that the application can still observe later. Further ones are only counted. */
  private static final int MAX_TRACKED_FAILURES = 10_000;

  private final Semaphore memory;
  private final ThreadPoolExecutor executor;
  private final Map<Delivery<Ack>, PublishException> failures = new LinkedHashMap<>();
  private long untrackedFailures;
  private PublishException untrackedError;
  private volatile Thread thread;

  Acknowledger(Semaphore memory) {
    this.memory = memory;
    // The thread ends when it is idle, so the executor needs no shutdown.
    executor = new ThreadPoolExecutor(0, 1, 5, TimeUnit.SECONDS, new LinkedBlockingQueue<>(), task -> Time.daemon("callbacks").newThread(() -> {
      thread = Thread.currentThread();
      task.run();
    }));
  }

  boolean isCurrentThread() {
    return Thread.currentThread() == thread;
  }

  void checkMayWait() {
    if (isCurrentThread()) {
      throw new IllegalStateException("a publisher's callback cannot wait for that publisher, because this would deadlock; "
          + "use thenCompose, or an Async method such as whenCompleteAsync");
    }
  }

  @Override
  public void onStored(List<Delivery<Ack>> deliveries, Ack first) {
    executor.execute(() -> {
      int cost = 0;
      long offset = first.offset();
      for (Delivery<Ack> delivery : deliveries) {
        delivery.complete(new Ack(first.lane(), offset++, first.regions(), first.missingRegions()));
        cost += delivery.cost;
      }
      memory.release(cost);
    });
  }

  @Override
  public void onFailed(List<Delivery<Ack>> deliveries, PublishException error) {
    synchronized (this) {
      for (Delivery<Ack> delivery : deliveries) {
        if (!delivery.isObserved() && failures.size() < MAX_TRACKED_FAILURES) {
          failures.put(delivery, error);
        } else if (!delivery.isObserved()) {
          untrackedFailures++;
          untrackedError = error;
        }
      }
    }
    executor.execute(() -> deliveries.forEach(delivery -> {
      delivery.completeExceptionally(error);
      memory.release(delivery.cost);
    }));
  }

  /** Returns a future that completes after the callbacks of all outcomes so far. */
  CompletableFuture<Void> barrier() {
    return CompletableFuture.runAsync(() -> {}, executor);
  }

  /** Throws if events failed since the last call, and the application has not seen their errors. */
  synchronized void throwUnobserved() {
    failures.keySet().removeIf(Delivery::isObserved);
    long count = failures.size() + untrackedFailures;
    PublishException first = failures.values().stream().findFirst().orElse(untrackedError);
    failures.clear();
    untrackedFailures = 0;
    if (count > 0) {
      throw new PublishException(first, first.mayBeStored(), count > 1 ? " (the first of " + count + " failed events)" : "");
    }
  }
}
