package meridian.client;

import java.lang.System.Logger.Level;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** The monotonic clock, background threads, and waits that turn an interrupt into the client's own error. */
final class Time {
  private static final long ORIGIN_NANOS = System.nanoTime();
  private static volatile long lastSkewMs = skewMs();
  private static volatile long sleptMs;

  private Time() {}

  /**
   * Returns a positive, monotonic time that includes system sleep, because sessions and leases expire meanwhile. System.nanoTime stands
   * still during sleep on most systems, so forward jumps of the wall clock are added to it.
   */
  static long nowMs() {
    long uptimeMs = uptimeMs();
    if (Math.abs(System.currentTimeMillis() - uptimeMs - lastSkewMs) > 1000) {
      synchronized (Time.class) {
        long skewMs = skewMs();
        sleptMs += Math.max(skewMs - lastSkewMs, 0);
        lastSkewMs = skewMs;
      }
    }
    return uptimeMs + sleptMs;
  }

  private static long uptimeMs() {
    return 1 + (System.nanoTime() - ORIGIN_NANOS) / 1_000_000;
  }

  private static long skewMs() {
    return System.currentTimeMillis() - uptimeMs();
  }

  /** Creates background threads, which do not keep the JVM alive. */
  static ThreadFactory daemon(String name) {
    return task -> {
      Thread thread = new Thread(task, "meridian-" + name);
      thread.setDaemon(true);
      return thread;
    };
  }

  /** Runs a task on a thread that keeps the JVM alive. A failure is also logged, because the application may ignore the future. */
  static CompletableFuture<Void> startService(String name, Callable<Void> task) {
    CompletableFuture<Void> result = new CompletableFuture<>();
    Thread thread = new Thread(() -> {
      try {
        result.complete(task.call());
      } catch (Throwable e) {
        Errors.LOG.log(Level.ERROR, name + " stopped", e);
        result.completeExceptionally(e);
      }
    }, "meridian-" + name);
    thread.setDaemon(false);
    thread.start();
    return result;
  }

  /** Waits for a notification on a monitor that the thread holds. */
  static void waitOn(Object monitor, long timeoutMs) {
    try {
      monitor.wait(Math.max(timeoutMs, 1));
    } catch (InterruptedException e) {
      throw Errors.interrupted();
    }
  }

  /** Returns true if the future completes in time, normally or not. */
  static boolean await(CompletableFuture<?> future, long timeoutMs) {
    try {
      future.get(timeoutMs, TimeUnit.MILLISECONDS);
    } catch (InterruptedException e) {
      throw Errors.interrupted();
    } catch (ExecutionException | TimeoutException e) {
      // The result says whether it is done.
    }
    return future.isDone();
  }

  /** Runs a shutdown with the interrupt flag cleared, because an interrupt is often what started the shutdown. */
  static void withoutInterruptFlag(Runnable shutdown) {
    boolean wasInterrupted = Thread.interrupted();
    try {
      shutdown.run();
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }
}
