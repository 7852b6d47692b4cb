package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.context.Scope;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/** The public API and bad input, on FakeBus. LiveTest runs the same tests on a real node. */
class ClientTest {
  private static final String FILTER = "int(headers.n) > 1";

  final String stream = "test-" + UUID.randomUUID();
  Client client;
  Publisher publisher;
  private final FakeBus bus = new FakeBus().withFilter("true", event -> true)
      .withFilter(FILTER, event -> Integer.parseInt(event.header("n").orElseThrow().text()) > 1);

  Client connect() {
    return bus.client();
  }

  @BeforeEach
  void createStream() {
    client = connect();
    client.streams().create(stream, 1);
    publisher = client.publisher(stream).build();
  }

  @AfterEach
  void close() {
    client.close();
    bus.close();
  }

  static void assertReason(String reason, Executable call) {
    assertEquals(reason, assertThrows(MeridianException.class, call).reason());
  }

  void publish(String... values) {
    List.of(values).forEach(value -> publisher.send(Event.of(value)));
    publisher.flush();
  }

  private void publishNumbers(String... numbers) {
    List.of(numbers).forEach(n -> publisher.send(Event.of(n).withHeader("n", n)));
    publisher.flush();
  }

  private ConsumedEvent takeJob() throws InterruptedException {
    BlockingQueue<ConsumedEvent> jobs = new LinkedBlockingQueue<>();
    try (QueueWorker worker = client.worker(stream, "q").concurrency(1).build()) {
      worker.start(jobs::add);
      return jobs.take();
    }
  }

  @Test
  void storesAnEventWithAnIdempotencyKeyOnce() {
    Event event = Event.of("a").withIdempotencyKey("a").withHeader("h", "1");
    Ack first = publisher.send(event).join();
    Publisher other = client.publisher(stream).build();
    other.send(Event.of("b"));
    CompletableFuture<Ack> repeat = other.send(event);
    other.send(Event.of("other").withIdempotencyKey("a"));
    other.send(Event.of("c").withIdempotencyKey("c"));
    other.send(Event.of("d"));
    assertEquals("idempotency_key_reused", assertThrows(PublishException.class, other::flush).details().get("cause"));
    assertEquals(List.of(false, true), List.of(first.duplicate(), repeat.join().duplicate()));
    assertEquals(List.of(first.lane(), first.offset()), List.of(repeat.join().lane(), repeat.join().offset()));
    var events = client.consumer(stream).build().iterator();
    assertEquals(List.of("a", "b", "c", "d"), IntStream.range(0, 4).mapToObj(n -> events.next().text()).toList());
    List.of("", "é".repeat(129)).forEach(key -> assertThrows(IllegalArgumentException.class, () -> event.withIdempotencyKey(key)));
  }

  @Test
  void filterSelectsEventsAndReportsFailures() {
    publishNumbers("1", "2", "x", "3", "0");
    List<String> seen = new ArrayList<>();
    List<Long> failed = new ArrayList<>();
    StreamConsumer consumer = client.consumer(stream).filter(FILTER).onFilterFailure(failure -> failed.addAll(failure.offsets()))
        .untilCaughtUp().build();
    consumer.forEach(event -> seen.add(event.text()));
    assertEquals(List.of("2", "3"), seen);
    assertEquals(List.of(2L), failed);
    assertFalse(client.consumer(stream).from(Start.at(consumer.cursor())).untilCaughtUp().build().iterator().hasNext());
    assertReason("INVALID_ARGUMENT", () -> client.consumer(stream).filter("((").build());
  }

  @Test
  void groupStoresItsFilterAndCommitsAlthoughNothingMatches() {
    publishNumbers("0", "1");
    try (GroupConsumer member = client.group(stream, "g").filter(FILTER).commitInterval(Duration.ofMillis(10)).build()) {
      do {
        assertNull(member.poll(Duration.ofMillis(20)));
      } while (client.groups().lag(stream, "g").events() > 0);
    }
    publishNumbers("1", "x", "2");
    assertReason("INVALID_ARGUMENT", () -> client.group(stream, "g").filter("true").build());
    List<Long> failed = new ArrayList<>();
    assertEquals("2", client.group(stream, "g").onFilterFailure(failure -> failed.addAll(failure.offsets())).build().iterator().next().text());
    assertEquals(List.of(3L), failed);
  }

  @Test
  void manualCommitsPassFilteredEventsButNoUncommittedOne() {
    publishNumbers("0", "2", "1");
    GroupConsumer member = client.group(stream, "g").filter(FILTER).commitInterval(Duration.ofMillis(10)).manualCommit().build();
    ConsumedEvent event = member.iterator().next();
    assertNull(member.poll(Duration.ofMillis(100)));
    assertTrue(client.groups().lag(stream, "g").events() >= 2);
    member.commitEvent(event);
    publishNumbers("0");
    do {
      assertNull(member.poll(Duration.ofMillis(20)));
    } while (client.groups().lag(stream, "g").events() > 0);
  }

  @Test
  void queueKeepsItsFilterUnlessItIsReplaced() throws InterruptedException {
    publishNumbers("1", "2");
    client.queues().ensure(stream, "q", QueueSettings.defaults().withFilter(FILTER).withMaxTries(2));
    assertEquals(FILTER, client.queues().put(stream, "q", QueueSettings.defaults()).filter().orElseThrow());
    assertEquals("2", takeJob().text());
    assertTrue(client.queues().put(stream, "q", QueueSettings.defaults().withFilter("")).filter().isEmpty());
  }

  @Test
  void jobWaitsForItsDeliveryTimeAndBlocksNoOther() throws InterruptedException {
    Instant time = Instant.ofEpochMilli(System.currentTimeMillis() + 500);
    Event later = Event.of("job").withDeliveryTime(time.plusSeconds(3600));
    publisher.send(later);
    publisher.send(later.withDeliveryTime(time)).join();
    assertEquals("[meridian-deliver-at=" + time.toEpochMilli() + "]", takeJob().headers().toString());
    assertFalse(Instant.now().isBefore(time));
    assertThrows(IllegalArgumentException.class, () -> later.withDeliveryTime(time.plus(Duration.ofDays(31))));
  }

  @Test
  void keepsNullsAndNonAsciiText() {
    publisher.send(Event.of("ключ", "").withHeader("заголовок", "да").withHeader("null", (byte[]) null));
    publisher.send(Event.tombstone("ключ")).join();
    var events = client.consumer(stream).build().iterator();
    ConsumedEvent first = events.next();
    assertEquals("ключ  [заголовок=да, null=null]", first.keyText() + " " + first.text() + " " + first.headers());
    assertNull(events.next().value());
    assertTrue(assertThrows(NullPointerException.class, () -> Event.of("key", (String) null)).getMessage().contains("tombstone"));
  }

  @Test
  void rejectsTextThatIsNotUnicode() {
    String halfAnEmoji = "🙂".substring(0, 1);
    assertThrows(IllegalArgumentException.class, () -> Event.of(halfAnEmoji, "value"));
    assertThrows(IllegalArgumentException.class, () -> Event.of("value").withHeader(halfAnEmoji, "value"));
    assertEquals("🙂?", Event.decode(Event.of("🙂?").value));
  }

  @Test
  void startsAtTheEndOrAtACursor() {
    publish("a", "b");
    StreamConsumer latest = client.consumer(stream).from(Start.latest()).build();
    StreamConsumer earliest = client.consumer(stream).build();
    publish("c");
    assertEquals("c", latest.iterator().next().text());
    assertEquals("a", earliest.iterator().next().text());
    assertEquals("b", client.consumer(stream).from(Start.at(earliest.cursor())).build().iterator().next().text());
  }

  @Test
  void rejectsBadEventsAndClosedObjects() {
    assertReason("EVENT_TOO_LARGE", () -> publisher.send(Event.of(new byte[2 << 20])));
    assertReason("NO_SUCH_PARTITION", () -> publisher.send(Event.of("a").withPartition(1)));
    assertReason("STREAM_NOT_FOUND", () -> client.consumer("missing").build());
    assertReason("STREAM_NOT_FOUND", () -> client.group("missing", "g").build());
    StreamConsumer consumer = client.consumer(stream).build();
    GroupConsumer group = client.group(stream, "g").build();
    QueueWorker worker = client.worker(stream, "q").build();
    client.close();
    assertReason("CLOSED", () -> publisher.send(Event.of("a")));
    assertReason("CLOSED", consumer::iterator);
    assertReason("CLOSED", group::iterator);
    assertReason("CLOSED", () -> worker.start(event -> {}));
    assertReason("CLOSED", () -> client.streams().list());
  }

  @Test
  void callbacksCannotStallOrDeadlockThePublisher() {
    CompletableFuture<Void> release = new CompletableFuture<>();
    Thread main = Thread.currentThread();
    CompletableFuture<Boolean> isInCallback;
    CompletableFuture<Ack> callback;
    // A callback runs on the calling thread if the event is already acknowledged.
    do {
      CompletableFuture<Boolean> entered = new CompletableFuture<>();
      isInCallback = entered;
      callback = publisher.send(Event.of("a")).thenApply(ack -> {
        entered.complete(Thread.currentThread() != main);
        return Thread.currentThread() == main ? ack : release.thenApply(none -> publisher.send(Event.of("nested"))).join().join();
      });
    } while (!isInCallback.join());
    publisher.send(Event.of("b"));
    for (ConsumedEvent event : client.consumer(stream).build()) {
      if (event.text().equals("b")) {
        break;
      }
    }
    release.complete(null);
    assertInstanceOf(IllegalStateException.class, assertThrows(CompletionException.class, callback::join).getCause());
    publish("c");
  }

  @Test
  void interruptEndsAWaitButNotAClose() {
    StreamConsumer consumer = client.consumer(stream).build();
    CompletableFuture<Ack> delivery = publisher.send(Event.of("a"));
    Thread.currentThread().interrupt();
    assertReason("INTERRUPTED", () -> consumer.poll(Duration.ofDays(1)));
    publisher.close();
    assertTrue(Thread.interrupted());
    assertEquals(0, delivery.join().offset());
    assertEquals("a", consumer.iterator().next().text());
  }

  @Test
  void groupRedeliversTheEventWhoseHandlerThrew() {
    publish("a", "b", "c");
    CompletableFuture<Void> done = client.group(stream, "g").build().start(event -> {
      if (event.text().equals("b")) {
        throw new IOException("expected by the test");
      }
    });
    assertInstanceOf(IOException.class, assertThrows(CompletionException.class, done::join).getCause());
    ConsumedEvent again = client.group(stream, "g").build().iterator().next();
    assertEquals("b true", again.text() + " " + again.mayBeRepeated());
  }

  @Test
  void closeWaitsForTheCurrentEventAndFlagsNothing() throws InterruptedException {
    publish("a", "b");
    GroupConsumer consumer = client.group(stream, "g").build();
    var events = consumer.iterator();
    events.next();
    Thread closer = new Thread(consumer::close);
    closer.start();
    while (closer.getState() != Thread.State.TIMED_WAITING) {
      closer.join(1);
    }
    assertFalse(events.hasNext());
    closer.join();
    ConsumedEvent next = client.group(stream, "g").build().iterator().next();
    assertEquals("b false", next.text() + " " + next.mayBeRepeated());
  }

  @Test
  void commitsOneEventAndResetsTheGroup() {
    publish("a", "b", "c");
    try (GroupConsumer consumer = client.group(stream, "g").manualCommit().build()) {
      ConsumedEvent foreign = client.consumer(stream).build().iterator().next();
      assertThrows(IllegalArgumentException.class, () -> consumer.commitEvent(foreign));
      assertThrows(IllegalStateException.class, () -> foreign.extendTimeLimit(Duration.ofHours(1)));
      var events = consumer.iterator();
      ConsumedEvent first = events.next();
      events.next();
      consumer.commitEvent(first);
      assertReason("GROUP_IN_USE", () -> client.groups().reset(stream, "g", Start.earliest()));
    }
    assertEquals(2, client.groups().lag(stream, "g").events());
    assertEquals(new Groups.ResetResult(1, 0), client.groups().reset(stream, "g", Start.earliest()));
    assertEquals("a", client.group(stream, "g").build().iterator().next().text());
    assertReason("GROUP_NOT_FOUND", () -> client.groups().lag(stream, "missing"));
  }

  @Test
  void aPausedPartitionResumesWhereItStopped() {
    String two = client.streams().create(stream + "-2", 2).name();
    Publisher both = client.publisher(two).build();
    List.of("a", "b").forEach(value -> both.send(Event.of(value).withPartition(0)).join());
    GroupConsumer consumer = client.group(two, "g").build();
    var events = consumer.iterator();
    assertEquals("a", events.next().text());
    consumer.pause(0);
    both.send(Event.of("other").withPartition(1)).join();
    assertEquals("other", events.next().text());
    consumer.pause();
    assertNull(consumer.poll(Duration.ofMillis(100)));
    consumer.resume();
    ConsumedEvent next = events.next();
    assertEquals("b false", next.text() + " " + next.mayBeRepeated());
  }

  @Test
  void ensureKeepsExistingSettings() {
    assertEquals(1, client.streams().ensure(stream, 4).settings().partitions());
    List<CompletableFuture<StreamInfo>> racing = IntStream.rangeClosed(1, 4)
        .mapToObj(n -> CompletableFuture.supplyAsync(() -> client.streams().ensure(stream + "-new", n), task -> new Thread(task).start())).toList();
    assertEquals(1, racing.stream().map(CompletableFuture::join).distinct().count());
    assertEquals(2, client.queues().ensure(stream, "q", QueueSettings.defaults().withMaxTries(2)).maxTries());
    QueueSettings changed = client.queues().put(stream, "q", QueueSettings.defaults().withLease(Duration.ofMinutes(1)));
    assertEquals(List.of(5, Duration.ofMinutes(1)), List.of(changed.maxTries(), changed.lease()));
    assertEquals(changed, client.queues().ensure(stream, "q", QueueSettings.defaults().withMaxTries(2)));
  }

  @Test
  void redrivesADeadLetter() throws InterruptedException {
    client.queues().put(stream, "q", QueueSettings.defaults().withMaxTries(1));
    publish("a");
    BlockingQueue<String> attempts = new LinkedBlockingQueue<>();
    client.worker(stream, "q").build().start(event -> {
      attempts.add(event.text());
      throw JobException.retryAfter(Duration.ZERO, "expected by the test");
    });
    attempts.take();
    // The dead letter is written in the background.
    while (client.queues().redrive(stream, "q").redriven() == 0) {
      Thread.sleep(20);
    }
    assertEquals("a", attempts.take());
  }

  @Test
  void workerRetriesAfterAnErrorInTheContextOfTheEvent() throws InterruptedException {
    SpanContext span = SpanContext.create("ab".repeat(16), "cd".repeat(8), TraceFlags.getSampled(), TraceState.getDefault());
    try (Scope scope = Span.wrap(span).makeCurrent()) {
      publish("a");
    }
    BlockingQueue<String> attempts = new LinkedBlockingQueue<>();
    client.worker(stream, "q").build().start(event -> {
      attempts.add(event.tries() + " " + Span.current().getSpanContext().getTraceId());
      if (event.tries() == 1) {
        throw new AssertionError("expected by the test");
      }
    });
    assertEquals(List.of("1 " + span.getTraceId(), "2 " + span.getTraceId()), List.of(attempts.take(), attempts.take()));
  }

  @Test
  void sendBlocksAtTheMemoryLimit() {
    Publisher small = client.publisher(stream).memoryBytes(1024).build();
    CompletableFuture<Ack> first = small.send(Event.of(new byte[2000]));
    small.send(Event.of(new byte[2000]));
    assertTrue(first.isDone());
  }

  @Test
  void manualCommitIncludesOnlyTheCommittedEvents() {
    publish("a", "b", "c");
    List<List<Integer>> assigned = new ArrayList<>();
    try (GroupConsumer consumer = client.group(stream, "g").manualCommit().instance("one").onAssigned(assigned::add).build()) {
      var events = consumer.iterator();
      events.next();
      consumer.commit();
      events.next();
      events.next();
    }
    assertEquals(List.of(List.of(0)), assigned);
    assertEquals("b", client.group(stream, "g").instance("one").build().iterator().next().text());
  }

  @Test
  void anOverdueJobFailsWhateverItsHandlerDoes() throws Exception {
    client.queues().put(stream, "q", QueueSettings.defaults().withLease(Duration.ofHours(1)).withRetryDelay(Duration.ofMillis(1)));
    publish("a");
    CompletableFuture<Integer> thirdTry = new CompletableFuture<>();
    CompletableFuture<Void> never = new CompletableFuture<>();
    try (QueueWorker worker = client.worker(stream, "q").concurrency(1).maxHandling(Duration.ofSeconds(1)).build()) {
      worker.start(event -> {
        if (event.tries() == 2) {
          never.join();
        } else if (event.tries() > 2) {
          thirdTry.complete(event.tries());
        }
        while (event.tries() == 1 && !Thread.currentThread().isInterrupted()) {
          LockSupport.park();
        }
      });
      assertEquals(3, thirdTry.get());
    }
    never.complete(null);
  }

  @Test
  void administersStreams() {
    client.streams().update(stream, settings -> settings.withRetention(Duration.ofHours(1)).withLabel("team", "billing"));
    StreamSettings settings = client.streams().list().stream().filter(info -> info.name().equals(stream)).findAny().orElseThrow().settings();
    assertEquals(List.of(1, Duration.ofHours(1), "billing"),
        List.of(settings.partitions(), settings.retention().orElseThrow(), settings.labels().get("team")));
    assertEquals(settings, client.streams().get(stream).settings());
    assertTrue(settings.toString().contains("partitions=1, retention=PT1H, retentionBytes=all"));
    client.streams().delete(stream);
    assertReason("STREAM_NOT_FOUND", () -> client.streams().get(stream));
  }

  @Test
  void avroValuesAreDecodedWithTheWritersSchema() {
    String text = "{\"type\":\"record\",\"name\":\"A\",\"fields\":[{\"name\":\"flag\",\"type\":\"boolean\"}]}";
    Serde<String> serde = client.serde(stream, Schema.avro(text, value -> new byte[] {1}, writer -> payload -> payload[0] + " " + writer));
    publisher.send(Event.of(serde.serialize("true")));
    assertEquals("1 " + text, serde.deserialize(client.consumer(stream).build().iterator().next()));
  }

  @Test
  void protobufValuesOfAnotherMessageAreRejected() {
    String text = "syntax = \"proto3\"; message A { enum E { X = 0; } map<string, E> m = 1; message Inner {} } message B {}";
    publisher.send(Event.of(client.serde(stream, Schema.protobuf(text, Event::encode, Event::decode, 0, 1)).serialize("")));
    ConsumedEvent event = client.consumer(stream).build().iterator().next();
    assertReason("BAD_VALUE", () -> client.serde(stream, Schema.protobuf(text, Event::encode, Event::decode)).deserialize(event));
    assertReason("BAD_VALUE", () -> client.serde(stream, Schema.protobuf(text, Event::encode, Event::decode, 1)).deserialize(event));
    String reordered = "option java_package = \"message C {\"; /* message D { */ message B {} // }\n message A { message Inner {} }";
    assertEquals("", client.serde(stream, Schema.protobuf(reordered, Event::encode, Event::decode, 1, 0)).deserialize(event));
  }

  @Test
  void typedValuesUseConfluentsFraming() {
    String text = "syntax = \"proto3\"; message A {} message B { string name = 1; }";
    Serde<String> serde = client.serde(stream, Schema.protobuf(text, Event::encode, Event::decode, 1));
    byte[] value = serde.serialize("\n\u0001x");
    assertTrue(ConformanceAgent.hex(value).matches("00.{8}02020a0178"));
    publisher.send(Event.of(value));
    publish("untyped");
    List<ConsumedEvent> events = new ArrayList<>();
    client.consumer(stream).untilCaughtUp().build().forEach(events::add);
    assertEquals("\n\u0001x", serde.deserialize(events.get(0)));
    assertReason("BAD_VALUE", () -> serde.deserialize(events.get(1)));
  }
}
