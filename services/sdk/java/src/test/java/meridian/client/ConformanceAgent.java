package meridian.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;

/** Drives the client's public API from JSON lines, as specified in services/sdk/conformance/README.md. One object serves one ID. */
public final class ConformanceAgent {
  private static final ObjectMapper JSON = new ObjectMapper();
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
  private static final Map<String, Client> SHARED_CLIENTS = new ConcurrentHashMap<>();

  private final JsonNode spec;
  private final BlockingQueue<JsonNode> sends = new LinkedBlockingQueue<>();
  private final CompletableFuture<Void> closing = new CompletableFuture<>();
  /** The commands for the handler of each delivery. */
  private final Map<Long, BlockingQueue<JsonNode>> handlers = new ConcurrentHashMap<>();
  private final AtomicBoolean mustResume = new AtomicBoolean();
  private final AtomicLong deliveries = new AtomicLong();

  private ConformanceAgent(JsonNode spec) {
    this.spec = spec;
  }

  public static void main(String[] args) throws IOException {
    Map<String, ConformanceAgent> agents = new HashMap<>();
    BufferedReader in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = in.readLine(); line != null; line = in.readLine()) {
      JsonNode command = JSON.readTree(line);
      ConformanceAgent agent = agents.get(command.get("id").asText());
      switch (command.get("op").asText()) {
        case "send", "flush" -> agent.sends.add(command);
        case "finish", "extend" -> agent.handlers.getOrDefault(command.get("n").asLong(), new LinkedBlockingQueue<>()).add(command);
        case "resume" -> agent.mustResume.set(true);
        case "close" -> {
          agent.sends.add(command);
          agent.closing.complete(null);
        }
        default -> {
          agent = new ConformanceAgent(command);
          agents.put(command.get("id").asText(), agent);
          new Thread(agent::run).start();
        }
      }
    }
    Runtime.getRuntime().halt(0);
  }

  private void run() {
    ObjectNode closed = report("closed");
    try (Client own = spec.hasNonNull("client") ? null : connect()) {
      Client client = own == null ? SHARED_CLIENTS.computeIfAbsent(spec.get("client").asText(), name -> connect()) : own;
      String stream = spec.get("stream").asText();
      switch (spec.get("op").asText()) {
        case "publisher" -> publish(client.publisher(stream));
        case "consumer" -> consume(client.consumer(stream));
        case "group" -> join(client.group(stream, spec.get("group").asText()));
        case "admin" -> administer(client, stream, spec.path("group").asText());
        default -> work(client.worker(stream, spec.get("group").asText()));
      }
    } catch (Exception e) {
      describe(closed, e);
    }
    OUT.println(closed);
  }

  private Client connect() {
    List<String> urls = new ArrayList<>();
    spec.get("endpoints").forEach(region -> region.forEach(url -> urls.add(url.asText())));
    Client.Builder builder = Client.builder().endpoints(urls.toArray(String[]::new));
    if (spec.hasNonNull("ca_file")) {
      builder.caFile(Path.of(spec.get("ca_file").asText()));
    }
    if (spec.hasNonNull("api_key_file")) {
      builder.apiKeyFile(Path.of(spec.get("api_key_file").asText()));
    }
    ifSet("timeout_ms", builder::connectTimeout);
    return builder.connect();
  }

  private void ifSet(String field, Consumer<Duration> setter) {
    if (spec.hasNonNull(field)) {
      setter.accept(Duration.ofMillis(spec.get(field).asLong()));
    }
  }

  private void administer(Client client, String stream, String group) {
    Duration timeout = spec.hasNonNull("timeout_ms") ? Duration.ofMillis(spec.get("timeout_ms").asLong()) : null;
    Streams streams = timeout == null ? client.streams() : client.streams().withTimeout(timeout);
    Groups groups = timeout == null ? client.groups() : client.groups().withTimeout(timeout);
    Queues queues = timeout == null ? client.queues() : client.queues().withTimeout(timeout);
    ObjectNode result = report("result");
    switch (spec.get("call").asText()) {
      case "ensure_stream" -> {
        StreamSettings settings = StreamSettings.of(spec.path("partitions").asInt(1));
        settings = spec.hasNonNull("retention_ms") ? settings.withRetention(Duration.ofMillis(spec.get("retention_ms").asLong())) : settings;
        result.put("partitions", streams.ensure(stream, settings).settings().partitions());
      }
      case "put_queue" -> {
        QueueSettings settings = QueueSettings.defaults().withMaxTries(spec.path("max_tries").asInt(5));
        queues.put(stream, group, spec.hasNonNull("filter") ? settings.withFilter(spec.get("filter").asText()) : settings);
      }
      case "redrive" -> result.put("count", queues.redrive(stream, group).redriven());
      case "group_lag" -> result.put("lag", groups.lag(stream, group).events());
      case "reset_group" -> groups.reset(stream, group, Start.earliest());
      default -> throw new IllegalArgumentException("unknown call " + spec.get("call"));
    }
    OUT.println(result);
  }

  private void publish(Publisher.Builder builder) throws InterruptedException {
    builder.repeatElsewhere(spec.path("repeat_elsewhere").asBoolean());
    builder.compression(Compression.valueOf(spec.path("compression").asText("lz4").toUpperCase(Locale.ROOT)));
    if (spec.path("regions").asInt() > 0) {
      builder.regions(spec.get("regions").asInt(), Duration.ofSeconds(30));
    }
    try (Publisher publisher = builder.build()) {
      OUT.println(report("ready"));
      for (JsonNode command = sends.take(); !command.get("op").asText().equals("close"); command = sends.take()) {
        if (command.has("n")) {
          send(publisher, command);
        } else {
          new Thread(() -> {
            publisher.flush();
            OUT.println(report("flushed"));
          }).start();
        }
      }
    }
  }

  private void send(Publisher publisher, JsonNode command) {
    long n = command.get("n").asLong();
    CompletableFuture<Ack> delivery;
    try {
      delivery = publisher.send(event(command));
    } catch (RuntimeException e) {
      delivery = CompletableFuture.failedFuture(e);
    }
    delivery.whenComplete((ack, error) -> OUT.println(error == null
        ? position(report("ack").put("n", n).put("duplicate", ack.duplicate()), ack.lane(), ack.offset())
        : describe(report("nack").put("n", n), error).put("may_be_stored", error instanceof PublishException e && e.mayBeStored())));
  }

  static Event event(JsonNode json) {
    byte[] key = bytes(json.path("key"));
    Event event = json.hasNonNull("value") ? Event.of(key, bytes(json.get("value"))) : Event.tombstone(key);
    for (JsonNode header : json.path("headers")) {
      event = event.withHeader(header.get(0).asText(), bytes(header.get(1)));
    }
    event = json.hasNonNull("partition") ? event.withPartition(json.get("partition").asInt()) : event;
    event = json.hasNonNull("idempotency_key") ? event.withIdempotencyKey(json.get("idempotency_key").asText()) : event;
    event = json.hasNonNull("deliver_at_ms") ? event.withDeliveryTime(Instant.ofEpochMilli(json.get("deliver_at_ms").asLong())) : event;
    return json.hasNonNull("time_ms") ? event.withTime(Instant.ofEpochMilli(json.get("time_ms").asLong())) : event;
  }

  private void consume(StreamConsumer.Builder builder) {
    configureGaps(builder::onGap, builder::gapPolicy);
    ifSet("outage_ms", builder::retryTimeout);
    builder.filter(spec.path("filter").asText("")).onFilterFailure(this::reportFilterFailure);
    builder.from(switch (spec.path("from").asText()) {
      case "end" -> Start.latest();
      case "time" -> Start.at(Instant.ofEpochMilli(spec.get("time_ms").asLong()));
      case "cursor" -> Start.at(Cursor.parse(spec.get("cursor").asText()));
      default -> Start.earliest();
    });
    try (StreamConsumer consumer = (spec.path("until_caught_up").asBoolean() ? builder.untilCaughtUp() : builder).build()) {
      var events = consumer.iterator();
      closeOnRequest(consumer::close);
      events.forEachRemaining(event -> OUT.println(report(event).put("cursor", consumer.cursor().toString())));
    }
  }

  private void reportFilterFailure(FilterFailure failure) {
    ObjectNode json = report("filter_failure").put("region", failure.lane().region()).put("partition", failure.lane().partition());
    ArrayNode offsets = json.put("message", failure.reason()).putArray("offsets");
    failure.offsets().forEach(offset -> offsets.add(offset.toString()));
    OUT.println(json);
  }

  private void configureGaps(Consumer<Consumer<GapException>> setHandler, Consumer<GapPolicy> setPolicy) {
    if (!spec.hasNonNull("on_gap")) {
      setHandler.accept(gap -> OUT.println(report("gap")));
    } else if (!spec.get("on_gap").asText().equals("default")) {
      setPolicy.accept(GapPolicy.valueOf(spec.get("on_gap").asText().toUpperCase(Locale.ROOT)));
    }
  }

  private void join(GroupConsumer.Builder builder) throws InterruptedException {
    configureGaps(builder::onGap, builder::gapPolicy);
    builder.filter(spec.path("filter").asText("")).onFilterFailure(this::reportFilterFailure);
    ifSet("session_ms", builder::sessionTimeout);
    if (spec.path("manual_commit").asBoolean()) {
      builder.manualCommit();
    }
    try (GroupConsumer consumer = (spec.path("global").asBoolean() ? builder.global() : builder).build()) {
      var events = consumer.iterator();
      closeOnRequest(consumer::close);
      if (spec.hasNonNull("poll_ms")) {
        poll(consumer, Duration.ofMillis(spec.get("poll_ms").asLong()));
      } else {
        while (events.hasNext()) {
          process(consumer, events.next());
        }
      }
    } catch (IOException e) {
      // The scenario has made the application fail, which is not an error of the client.
    } catch (MeridianException e) {
      if (!closing.isDone() || !e.reason().equals(MeridianException.CLOSED)) {
        throw e;
      }
    }
  }

  /** Polls until the consumer fails or is closed. */
  private void poll(GroupConsumer consumer, Duration timeout) throws IOException, InterruptedException {
    while (true) {
      if (mustResume.getAndSet(false)) {
        consumer.resume();
      }
      ConsumedEvent event = consumer.poll(timeout);
      if (event != null) {
        process(consumer, event);
      } else if (!closing.isDone()) {
        OUT.println(report("idle"));
      }
    }
  }

  private void process(GroupConsumer consumer, ConsumedEvent event) throws IOException, InterruptedException {
    switch (deliver(report(event).put("may_be_repeated", event.mayBeRepeated())).take().get("outcome").asText()) {
      case "fail" -> throw new IOException("failed by the scenario");
      case "commit" -> consumer.commitEvent(event);
      case "pause" -> consumer.pause();
      default -> {
        // The next read marks the event as processed.
      }
    }
  }

  private void work(QueueWorker.Builder builder) {
    ifSet("max_handling_ms", builder::maxHandling);
    ifSet("outage_ms", builder::retryTimeout);
    QueueWorker worker = builder.concurrency(spec.path("concurrency").asInt(10)).build();
    CompletableFuture<Void> done = worker.start(this::handleJob);
    closeOnRequest(worker::close);
    done.join();
  }

  private void handleJob(ConsumedEvent event) throws IOException, InterruptedException {
    BlockingQueue<JsonNode> commands = deliver(report(event).put("tries", event.tries()));
    while (true) {
      try {
        JsonNode command = commands.take();
        switch (command.path("outcome").asText("extend")) {
          case "extend" -> event.extendTimeLimit(Duration.ofMillis(command.get("ms").asLong()));
          case "reject" -> throw JobException.reject("rejected by the scenario");
          case "retry" -> throw new IOException("failed by the scenario");
          default -> {
            return;
          }
        }
      } catch (InterruptedException e) {
        if (!spec.hasNonNull("when_overdue")) {
          throw e;
        }
        if (spec.get("when_overdue").asText().equals("return")) {
          return;
        }
      }
    }
  }

  private void closeOnRequest(Runnable close) {
    closing.thenRunAsync(close, task -> new Thread(task).start());
  }

  /** Reports an event, and returns the commands for its handler. */
  private BlockingQueue<JsonNode> deliver(ObjectNode event) {
    long n = deliveries.incrementAndGet();
    handlers.put(n, new LinkedBlockingQueue<>());
    OUT.println(event.put("n", n));
    return handlers.get(n);
  }

  private ObjectNode report(String op) {
    return JSON.createObjectNode().put("op", op).put("id", spec.get("id").asText());
  }

  private ObjectNode report(ConsumedEvent event) {
    ObjectNode json = position(report("event"), event.lane(), event.offset()).put("key", hex(event.key())).put("value", hex(event.value()));
    ArrayNode headers = json.put("time_ms", event.time().toEpochMilli()).putArray("headers");
    event.headers().forEach(header -> headers.addArray().add(header.name()).add(hex(header.value())));
    return json;
  }

  private static ObjectNode position(ObjectNode json, Lane lane, long offset) {
    return json.put("region", lane.region()).put("partition", lane.partition()).put("offset", Long.toString(offset));
  }

  private static ObjectNode describe(ObjectNode json, Throwable error) {
    Throwable cause = error instanceof CompletionException ? error.getCause() : error;
    String reason = cause instanceof MeridianException e ? e.reason() : cause instanceof IllegalArgumentException ? "INVALID_ARGUMENT" : "";
    return json.put("reason", reason).put("message", cause.toString());
  }

  static byte[] bytes(JsonNode hex) {
    return hex.isTextual() ? HexFormat.of().parseHex(hex.asText()) : null;
  }

  static String hex(byte[] bytes) {
    return bytes == null ? null : HexFormat.of().formatHex(bytes);
  }
}
