package meridian.client;

import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/** Wakes one thread. A signal that arrives before the wait is not lost. */
final class Signal implements Runnable {
  private final Semaphore permits = new Semaphore(0);

  @Override
  public void run() {
    if (permits.availablePermits() == 0) {
      permits.release();
    }
  }

  void await(long timeoutMs) {
    try {
      permits.tryAcquire(timeoutMs, TimeUnit.MILLISECONDS);
    } catch (InterruptedException e) {
      throw Errors.interrupted();
    }
  }
}
