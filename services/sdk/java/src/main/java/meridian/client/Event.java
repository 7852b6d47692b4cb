package meridian.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;

/** An event to publish. Strings are encoded as UTF-8. Byte arrays are copied by {@link Publisher#send}, and can then be reused. */
public final class Event {
  static final int UNSET = -1;
  static final String DELIVER_AT_HEADER = "meridian-deliver-at";
  private static final Duration MAX_DELIVERY_DELAY = Duration.ofDays(30);
  private static final int MAX_IDEMPOTENCY_KEY_BYTES = 256;
  private static final String NULL_VALUE = "the event's value is null; to delete a key, use Event.tombstone";
  private static final Instant MAX_TIME = Instant.ofEpochMilli((1L << 48) - 1);

  final byte[] key;
  final byte[] value;
  final List<Header> headers;
  final long timeMs;
  final int partition;
  /** Null if the event has none. */
  final String idempotencyKey;

  Event(byte[] key, byte[] value, List<Header> headers, long timeMs, int partition) {
    this(key, value, headers, timeMs, partition, null);
  }

  private Event(byte[] key, byte[] value, List<Header> headers, long timeMs, int partition, String idempotencyKey) {
    this.key = key;
    this.value = value;
    this.headers = headers;
    this.timeMs = timeMs;
    this.partition = partition;
    this.idempotencyKey = idempotencyKey;
  }

  /** Creates an event. Events with the same key stay in order. Events with a null key are spread over the partitions. */
  public static Event of(byte[] key, byte[] value) {
    return new Event(key, Objects.requireNonNull(value, NULL_VALUE), List.of(), UNSET, UNSET);
  }

  /** Creates an event with a text key, which may be null. */
  public static Event of(String key, byte[] value) {
    return of(encode(key), value);
  }

  /** Creates an event with a text key, which may be null, and a text value. */
  public static Event of(String key, String value) {
    return of(encode(key), encode(value));
  }

  /** Creates an event without a key. */
  public static Event of(byte[] value) {
    return of((byte[]) null, value);
  }

  /** Creates an event without a key. */
  public static Event of(String value) {
    return of(encode(value));
  }

  /** Creates an event with a null value, which deletes its key for consumers of the latest event of each key. */
  public static Event tombstone(byte[] key) {
    return new Event(key, null, List.of(), UNSET, UNSET);
  }

  /** Creates a tombstone for a text key. */
  public static Event tombstone(String key) {
    return tombstone(encode(key));
  }

  /** Returns a copy with another header, whose value may be null. */
  public Event withHeader(String name, byte[] headerValue) {
    // An invalid name fails here rather than in send.
    encode(name);
    List<Header> all = new ArrayList<>(headers);
    all.add(new Header(name, headerValue));
    Arguments.between("number of headers", all.size(), 0, 1024);
    return new Event(key, value, all, timeMs, partition, idempotencyKey);
  }

  /** Returns a copy with another text header. */
  public Event withHeader(String name, String headerValue) {
    return withHeader(name, encode(headerValue));
  }

  /** Returns a copy with this timestamp, instead of the time at which it is sent. */
  public Event withTime(Instant time) {
    return new Event(key, value, headers, Arguments.between("event time", time, Instant.EPOCH, MAX_TIME).toEpochMilli(), partition, idempotencyKey);
  }

  /** Returns a copy that goes to this partition, regardless of its key. */
  public Event withPartition(int number) {
    return new Event(key, value, headers, timeMs, Arguments.between("partition", number, 0, Integer.MAX_VALUE), idempotencyKey);
  }

  /**
   * Returns a copy with a key of 1 to 256 bytes that identifies it within its stream. Within the stream's idempotency window, a repeat stores
   * nothing, and its acknowledgement has the first position and {@link Ack#duplicate()}. The same key with other content fails.
   */
  public Event withIdempotencyKey(String text) {
    int bytes = encode(Objects.requireNonNull(text, "the idempotency key is null")).length;
    Arguments.between("size of the idempotency key", bytes, 1, MAX_IDEMPOTENCY_KEY_BYTES);
    return new Event(key, value, headers, timeMs, partition, text);
  }

  /** Returns a copy that work queues do not deliver before this time, which is at most 30 days ahead. Other readers get it at once. */
  public Event withDeliveryTime(Instant time) {
    if (Objects.requireNonNull(time, "the delivery time is null").isAfter(Instant.now().plus(MAX_DELIVERY_DELAY))) {
      throw new IllegalArgumentException("invalid delivery time " + time + ": must be at most 30 days ahead");
    }
    List<Header> others = headers.stream().filter(header -> !header.name().equals(DELIVER_AT_HEADER)).toList();
    return new Event(key, value, others, timeMs, partition, idempotencyKey)
        .withHeader(DELIVER_AT_HEADER, Long.toString(time.isBefore(Instant.EPOCH) ? 0 : time.toEpochMilli()));
  }

  boolean hasDeliveryTime() {
    for (int i = 0; i < headers.size(); i++) {
      if (headers.get(i).name().equals(DELIVER_AT_HEADER)) {
        return true;
      }
    }
    return false;
  }

  /** Returns a copy that has a timestamp, and shares no arrays with the application. */
  Event snapshot() {
    List<Header> copies = headers.stream().map(header -> new Header(header.name(), copy(header.value()))).toList();
    return new Event(copy(key), copy(value), copies, timeMs == UNSET ? System.currentTimeMillis() : timeMs, partition, idempotencyKey);
  }

  private static byte[] copy(byte[] bytes) {
    return bytes == null ? null : bytes.clone();
  }

  /** The event must have a timestamp. */
  meridian.v1.Event toProto() {
    meridian.v1.Event.Builder proto = meridian.v1.Event.newBuilder().setTimestampMs(timeMs);
    ifPresent(key, proto::setKey);
    ifPresent(value, proto::setValue);
    for (Header header : headers) {
      meridian.v1.Header.Builder row = meridian.v1.Header.newBuilder().setKey(header.name());
      ifPresent(header.value(), row::setValue);
      proto.addHeaders(row);
    }
    return (partition == UNSET ? proto : proto.setPartition(partition)).build();
  }

  static void ifPresent(byte[] bytes, Consumer<ByteString> setter) {
    if (bytes != null) {
      setter.accept(ByteString.copyFrom(bytes));
    }
  }

  /** Returns the size that counts towards the stream's limit, in bytes. */
  long size() {
    long size = length(key) + length(value);
    for (int i = 0; i < headers.size(); i++) {
      size += length(encode(headers.get(i).name())) + length(headers.get(i).value());
    }
    return size;
  }

  private static long length(byte[] bytes) {
    return bytes == null ? 0 : bytes.length;
  }

  /** Rejects unpaired surrogates. String.getBytes would replace them with "?", so that different keys would become equal. */
  static byte[] encode(String text) {
    for (int i = 0; text != null && i < text.length(); i++) {
      if (Character.isSurrogate(text.charAt(i)) && Character.isBmpCodePoint(text.codePointAt(i++))) {
        throw new IllegalArgumentException("the text has an unpaired surrogate at index " + (i - 1) + "; pass binary data as a byte array");
      }
    }
    return text == null ? null : text.getBytes(UTF_8);
  }

  static String decode(byte[] bytes) {
    return bytes == null ? null : new String(bytes, UTF_8);
  }
}
