package meridian.client;

import static meridian.client.ClientTest.assertReason;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.concurrent.CountDownLatch;
import meridian.client.shaded.v1.HeartbeatRequest;
import meridian.client.shaded.v1.Skipped;
import meridian.client.shaded.v1.SubscribeResponse;
import org.junit.jupiter.api.Test;

/** Tests the features that only FakeBus has. ClientTest checks that it behaves like a real cluster. */
class FakeBusTest {
  @Test
  void groupCommitsPastTransactionMarkers() {
    try (FakeBus bus = new FakeBus().withStream("orders", 1); Client client = bus.client()) {
      Lane lane = client.publisher("orders").build().send(Event.of("a")).join().lane();
      FakeStream stream = bus.stream(client.cluster.stream("orders"));
      stream.responses.add(SubscribeResponse.newBuilder().setSkipped(Skipped.newBuilder().setLane(lane.toProto()).setFirst(1).setNext(3)).build());
      GroupConsumer consumer = client.group("orders", "g").build();
      assertEquals("a", consumer.iterator().next().text());
      HeartbeatRequest observer = HeartbeatRequest.newBuilder().setGroup("g").setLeaves(true).build();
      for (long committed = 0; committed != 3; ) {
        assertNull(consumer.poll(Duration.ofMillis(10)));
        consumer.commit();
        synchronized (bus) {
          committed = Cursor.decode(stream.heartbeat(observer).getCursor()).offsets.get(lane);
        }
      }
    }
  }

  @Test
  void heartbeatThatArrivesAfterALeaveDoesNotRejoin() {
    try (FakeBus bus = new FakeBus().withStream("orders", 1); Client client = bus.client()) {
      FakeStream stream = bus.stream(client.cluster.stream("orders"));
      HeartbeatRequest late = HeartbeatRequest.newBuilder().setGroup("g").setMember("first").build();
      stream.heartbeat(late.toBuilder().setLeaves(true).build());
      stream.heartbeat(late);
      assertEquals(1, stream.heartbeat(late.toBuilder().setMember("second").build()).getPartitionsCount());
    }
  }

  @Test
  void commitEventFailsAfterThePartitionWasLost() throws InterruptedException {
    try (FakeBus bus = new FakeBus().withStream("orders", 1); Client client = bus.client()) {
      client.publisher("orders").build().send(Event.of("a")).join();
      GroupConsumer consumer = client.group("orders", "g").manualCommit().maxHandling(Duration.ofMillis(1)).build();
      ConsumedEvent event = consumer.iterator().next();
      Thread.sleep(5);
      assertReason("PARTITIONS_LOST", () -> consumer.commitEvent(event));
    }
  }

  /** Returns a bus whose group g is positioned before a gap, which the event "kept" follows. */
  private static FakeBus busWithGap() {
    FakeBus bus = new FakeBus().withStream("orders", 1);
    Client client = bus.client();
    client.group("orders", "g").build().close();
    Publisher publisher = client.publisher("orders").build();
    publisher.send(Event.of("deleted")).join();
    bus.trim("orders");
    publisher.send(Event.of("kept")).join();
    return bus;
  }

  @Test
  void aGroupSkipsAGapByDefaultAndANewGroupHasNone() {
    try (FakeBus bus = busWithGap(); Client client = bus.client()) {
      assertEquals("kept", client.group("orders", "g").build().iterator().next().text());
      assertEquals("kept", client.group("orders", "new").gapPolicy(GapPolicy.STOP).build().iterator().next().text());
    }
  }

  @Test
  void aGroupPassesAGapOnlyAfterReportingIt() {
    try (FakeBus bus = busWithGap(); Client client = bus.client()) {
      try (GroupConsumer stopped = client.group("orders", "g").gapPolicy(GapPolicy.STOP).build()) {
        assertReason("GAP", stopped.iterator()::next);
        stopped.pause();
        assertReason("GAP", () -> stopped.poll(Duration.ZERO));
        stopped.commit();
      }
      try (GroupConsumer reporting = client.group("orders", "g").gapPolicy(GapPolicy.REPORT).build()) {
        assertReason("GAP", reporting.iterator()::next);
      }
      ConsumedEvent next = client.group("orders", "g").gapPolicy(GapPolicy.STOP).build().iterator().next();
      assertEquals("kept false", next.text() + " " + next.mayBeRepeated());
    }
  }

  @Test
  void aConsumerFollowsItsGapPolicy() {
    try (FakeBus bus = busWithGap(); Client client = bus.client()) {
      Cursor start = new Cursor(client.streams().get("orders").id(), Map.of());
      StreamConsumer.Builder builder = client.consumer("orders").from(Start.at(start));
      var reporting = builder.build().iterator();
      assertReason("GAP", reporting::next);
      assertEquals("kept", reporting.next().text());
      StreamConsumer stopped = builder.gapPolicy(GapPolicy.STOP).build();
      assertReason("GAP", stopped.iterator()::next);
      assertReason("GAP", () -> stopped.poll(Duration.ZERO));
      assertReason("GAP", builder.from(Start.at(stopped.cursor())).build().iterator()::next);
      assertEquals("kept", builder.gapPolicy(GapPolicy.SKIP).build().iterator().next().text());
    }
  }

  @Test
  void orderedStreamKeepsItsHomeAndHasStreamOffsets() {
    try (FakeBus bus = new FakeBus().withStream("clicks", 1); Client client = bus.client()) {
      client.streams().create("orders", StreamSettings.of(1).withGlobalOrder());
      assertTrue(client.streams().update("orders", settings -> settings.withLabel("team", "billing")).settings().hasGlobalOrder());
      List.of("orders", "clicks").forEach(stream -> client.publisher(stream).build().send(Event.of("a")).join());
      assertEquals(OptionalLong.of(0), client.group("orders", "g").build().iterator().next().streamOffset());
      assertEquals(OptionalLong.empty(), client.group("clicks", "g").build().iterator().next().streamOffset());
    }
  }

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
