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
import java.util.concurrent.atomic.AtomicLong;

/** Drives the client's public API from JSON lines, as specified in services/sdk/conformance/README.md. One object serves one ID. */
public final class ConformanceAgent {
  private static final ObjectMapper JSON = new ObjectMapper();
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);

  private final JsonNode spec;
  private final BlockingQueue<JsonNode> sends = new LinkedBlockingQueue<>();
  private final CompletableFuture<Void> closing = new CompletableFuture<>();
  private final Map<Long, CompletableFuture<String>> outcomes = new ConcurrentHashMap<>();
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
        case "send" -> agent.sends.add(command);
        case "finish" -> agent.outcomes.getOrDefault(command.get("n").asLong(), new CompletableFuture<>()).complete(command.get("outcome").asText());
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
    try (Client client = connect()) {
      String stream = spec.get("stream").asText();
      switch (spec.get("op").asText()) {
        case "publisher" -> publish(client.publisher(stream));
        case "consumer" -> consume(client.consumer(stream));
        case "group" -> join(client.group(stream, spec.get("group").asText()));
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
    return builder.connect();
  }

  private void publish(Publisher.Builder builder) throws InterruptedException {
    builder.repeatElsewhere(spec.path("repeat_elsewhere").asBoolean());
    builder.compression(Compression.valueOf(spec.path("compression").asText("lz4").toUpperCase(Locale.ROOT)));
    if (spec.path("regions").asInt() > 0) {
      builder.regions(spec.get("regions").asInt(), Duration.ofSeconds(30));
    }
    Publisher publisher = builder.build();
    OUT.println(report("ready"));
    for (JsonNode send = sends.take(); send.has("n"); send = sends.take()) {
      long n = send.get("n").asLong();
      CompletableFuture<Ack> delivery;
      try {
        delivery = publisher.send(event(send));
      } catch (RuntimeException e) {
        delivery = CompletableFuture.failedFuture(e);
      }
      delivery.whenComplete((ack, error) -> OUT.println(error == null ? position(report("ack").put("n", n), ack.lane(), ack.offset())
          : describe(report("nack").put("n", n), error).put("may_be_stored", error instanceof PublishException e && e.mayBeStored())));
    }
  }

  static Event event(JsonNode json) {
    byte[] key = bytes(json.path("key"));
    Event event = json.hasNonNull("value") ? Event.of(key, bytes(json.get("value"))) : Event.tombstone(key);
    for (JsonNode header : json.path("headers")) {
      event = event.withHeader(header.get(0).asText(), bytes(header.get(1)));
    }
    event = json.hasNonNull("partition") ? event.withPartition(json.get("partition").asInt()) : event;
    return json.hasNonNull("time_ms") ? event.withTime(Instant.ofEpochMilli(json.get("time_ms").asLong())) : event;
  }

  private void consume(StreamConsumer.Builder builder) {
    builder.onGap(gap -> OUT.println(report("gap"))).from(switch (spec.path("from").asText()) {
      case "end" -> Start.latest();
      case "time" -> Start.at(Instant.ofEpochMilli(spec.get("time_ms").asLong()));
      case "cursor" -> Start.at(Cursor.parse(spec.get("cursor").asText()));
      default -> Start.earliest();
    });
    StreamConsumer consumer = (spec.path("until_caught_up").asBoolean() ? builder.untilCaughtUp() : builder).build();
    var events = consumer.iterator();
    closeOnRequest(consumer::close);
    events.forEachRemaining(event -> OUT.println(report(event).put("cursor", consumer.cursor().toString())));
  }

  private void join(GroupConsumer.Builder builder) {
    builder.onGap(gap -> OUT.println(report("gap"))).sessionTimeout(Duration.ofMillis(spec.path("session_ms").asLong(10_000)));
    GroupConsumer consumer = (spec.path("global").asBoolean() ? builder.global() : builder).build();
    CompletableFuture<Void> done = consumer.start(event -> await(report(event).put("may_be_repeated", event.mayBeRepeated())));
    closeOnRequest(consumer::close);
    done.join();
  }

  private void work(QueueWorker.Builder builder) {
    QueueWorker worker = builder.concurrency(spec.path("concurrency").asInt(10)).build();
    CompletableFuture<Void> done = worker.start(event -> {
      String outcome = await(report(event).put("tries", event.tries()));
      if (!outcome.equals("ok")) {
        throw outcome.equals("reject") ? JobException.reject("rejected by the scenario") : new IOException("failed by the scenario");
      }
    });
    closeOnRequest(worker::close);
    done.join();
  }

  private void closeOnRequest(Runnable close) {
    closing.thenRunAsync(close, task -> new Thread(task).start());
  }

  private String await(ObjectNode event) throws Exception {
    long n = deliveries.incrementAndGet();
    outcomes.put(n, new CompletableFuture<>());
    OUT.println(event.put("n", n));
    return outcomes.get(n).get();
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
    return json.put("reason", cause instanceof MeridianException e ? e.reason() : "").put("message", cause.toString());
  }

  static byte[] bytes(JsonNode hex) {
    return hex.isTextual() ? HexFormat.of().parseHex(hex.asText()) : null;
  }

  static String hex(byte[] bytes) {
    return bytes == null ? null : HexFormat.of().formatHex(bytes);
  }
}
