package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import org.junit.jupiter.api.Test;

/** What FakeBus offers beyond a real cluster. ClientTest checks that the two behave alike. */
class FakeBusTest {
  @Test
  void recordsDeadLetters() throws InterruptedException {
    try (FakeBus bus = new FakeBus().withStream("orders", 1); Client client = bus.client()) {
      Publisher publisher = client.publisher("orders").build();
      List.of("reject", "retry", "ok").forEach(value -> publisher.send(Event.of(value)));
      CountDownLatch attempts = new CountDownLatch(1 + 5 + 1);
      try (QueueWorker worker = client.worker("orders", "q").concurrency(1).build()) {
        worker.start(event -> {
          attempts.countDown();
          if (!event.text().equals("ok")) {
            throw event.text().equals("reject") ? JobException.reject("bad") : JobException.retryAfter(Duration.ZERO, "busy");
          }
        });
        attempts.await();
      }
      assertEquals(List.of("reject", "retry"), bus.deadLetters("orders", "q").stream().map(ConsumedEvent::text).toList());
    }
  }
}
