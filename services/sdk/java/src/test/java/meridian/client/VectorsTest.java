package meridian.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Random;
import meridian.client.shaded.com.google.protobuf.ByteString;
import org.junit.jupiter.api.Test;

/** Checks batches, partitions and cursors against the vectors of all clients. */
class VectorsTest {
  private static final ObjectMapper JSON = new ObjectMapper();
  private static final File VECTORS = new File("../vectors");

  @Test
  void readsTheVectorsOfAllClients() throws IOException {
    List<Event> events = new ArrayList<>();
    for (JsonNode json : JSON.readTree(new File(VECTORS, "events.json"))) {
      events.add(ConformanceAgent.event(json).withTime(Instant.ofEpochMilli(json.get("timestamp_ms").asLong())));
    }
    if (System.getenv("MERIDIAN_WRITE_VECTORS") != null) {
      write(events);
    }
    for (File file : VECTORS.listFiles((directory, name) -> name.endsWith(".json") && !name.equals("events.json"))) {
      JsonNode vectors = JSON.readTree(file);
      assertFalse(vectors.get("batches").isEmpty());
      vectors.get("batches").forEach(hex -> assertEquals(describe(events), decode(ConformanceAgent.bytes(hex)), file.getName()));
      vectors.get("partitions").forEach(row -> row.get("among").forEach(
          pair -> assertEquals(pair.get(1).asInt(), Hashes.partition(ConformanceAgent.bytes(row.get("key")), pair.get(0).asInt()))));
      for (JsonNode row : vectors.get("cursors")) {
        assertEquals(cursor(row), Cursor.parse(row.get("text").asText()));
        assertEquals(row.get("text").asText(), cursor(row).toString());
      }
    }
  }

  @Test
  void roundTripsLargeBatchesAndRejectsCorruptOnes() {
    byte[] random = new byte[200_000];
    new Random(1).nextBytes(random);
    List<Event> events = List.of(Event.of(random).withTime(Instant.EPOCH), Event.of(new byte[300_000]).withTime(Instant.EPOCH));
    for (Compression codec : Compression.values()) {
      byte[] batch = encode(events, codec);
      assertEquals(describe(events), decode(batch));
      batch[batch.length / 2] ^= 1;
      assertEquals("DAMAGED", assertThrows(MeridianException.class, () -> decode(batch)).reason());
    }
  }

  @Test
  void cursorsKeepLargeOffsetsAndRejectBadText() {
    Cursor cursor = new Cursor(1, Map.of(new Lane(1, 0, 1, 1), (1L << 53) + 1));
    assertEquals(cursor, Cursor.parse(cursor.toString()));
    for (String text : List.of("", "not a cursor", cursor.toString().replace('A', 'B'))) {
      assertEquals("BAD_CURSOR", assertThrows(MeridianException.class, () -> Cursor.parse(text)).reason());
    }
  }

  /** Takes the keys and cursors from Go's file, and computes the results with this client. */
  private static void write(List<Event> events) throws IOException {
    ObjectNode vectors = (ObjectNode) JSON.readTree(new File(VECTORS, "go.json"));
    for (Compression codec : Compression.values()) {
      vectors.withObjectProperty("batches").put(codec.name().toLowerCase(Locale.ROOT), ConformanceAgent.hex(encode(events, codec)));
    }
    vectors.get("cursors").forEach(row -> ((ObjectNode) row).put("text", cursor(row).toString()));
    for (JsonNode row : vectors.get("partitions")) {
      var among = ((ObjectNode) row).putArray("among");
      List.of(1, 3, 16, 1000).forEach(count -> among.addArray().add(count).add(Hashes.partition(ConformanceAgent.bytes(row.get("key")), count)));
    }
    Files.writeString(new File(VECTORS, "java.json").toPath(), vectors.toPrettyString() + "\n");
  }

  private static Cursor cursor(JsonNode row) {
    Cursor cursor = new Cursor(row.at("/is/stream").asLong(), new HashMap<>());
    row.at("/is/lanes").forEach(lane -> cursor.offsets.put(
        new Lane(cursor.streamId, lane.get(2).asInt(), lane.get(0).asInt(), lane.get(1).asInt()), lane.get(3).asLong()));
    return cursor;
  }

  private static byte[] encode(List<Event> events, Compression codec) {
    BatchWriter writer = new BatchWriter(new byte[0]);
    events.forEach(event -> writer.add(event, 1 << 20));
    return writer.encode(codec, -1, -1, -1).toByteArray();
  }

  private static List<String> decode(byte[] batch) {
    List<Event> events = new ArrayList<>();
    for (BatchReader reader = new BatchReader(ByteString.copyFrom(batch)); reader.remaining() > 0; ) {
      events.add(reader.next());
    }
    return describe(events);
  }

  private static List<String> describe(List<Event> events) {
    return events.stream().map(e -> ConformanceAgent.hex(e.key) + " " + ConformanceAgent.hex(e.value) + " " + e.headers + e.timeMs).toList();
  }
}
