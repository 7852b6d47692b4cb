package meridian.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.BiConsumer;
import java.util.function.BiFunction;
import java.util.function.Function;

/**
 * The future of a sent event, or a stage that depends on it. It records whether the application will see a failure, and refuses a wait
 * that would block the thread that completes it.
 */
final class Delivery<T> extends CompletableFuture<T> {
  /** Bytes of the publisher's memory limit that the event holds. */
  int cost;
  /** True if the application chose the event's partition. */
  boolean isPinned;
  private final Acknowledger acknowledger;
  /** The event's own future. */
  private final Delivery<?> source;
  private volatile boolean isObserved;

  Delivery(Acknowledger acknowledger, Delivery<?> source) {
    this.acknowledger = acknowledger;
    this.source = source == null ? this : source;
  }

  boolean isObserved() {
    return isObserved;
  }

  /** Returns a future that completes with this one, without counting as an observer. */
  CompletableFuture<Void> settled() {
    CompletableFuture<Void> settled = new CompletableFuture<>();
    super.handle((_, _) -> settled.complete(null));
    return settled;
  }

  @Override
  public <U> CompletableFuture<U> newIncompleteFuture() {
    return new Delivery<>(acknowledger, source);
  }

  @Override
  public T join() {
    checkMayWait();
    source.isObserved = true;
    return super.join();
  }

  @Override
  public T get() throws InterruptedException, ExecutionException {
    checkMayWait();
    try {
      return super.get();
    } finally {
      source.isObserved |= isDone();
    }
  }

  @Override
  public T get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
    checkMayWait();
    try {
      return super.get(timeout, unit);
    } finally {
      source.isObserved |= isDone();
    }
  }

  @Override
  public CompletableFuture<T> whenComplete(BiConsumer<? super T, ? super Throwable> action) {
    source.isObserved = true;
    return super.whenComplete(action);
  }

  @Override
  public <U> CompletableFuture<U> handle(BiFunction<? super T, Throwable, ? extends U> action) {
    source.isObserved = true;
    return super.handle(action);
  }

  @Override
  public CompletableFuture<T> exceptionally(Function<Throwable, ? extends T> action) {
    source.isObserved = true;
    return super.exceptionally(action);
  }

  private void checkMayWait() {
    if (!source.isDone()) {
      acknowledger.checkMayWait();
    }
  }
}
