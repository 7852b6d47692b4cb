package meridian.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;

/** An event to publish. Strings are encoded as UTF-8. Byte arrays are copied by {@link Publisher#send}, and can then be reused. */
public final class Event {
  static final int UNSET = -1;
  private static final String NULL_VALUE = "the event's value is null; to delete a key, use Event.tombstone";
  private static final Instant MAX_TIME = Instant.ofEpochMilli((1L << 48) - 1);

  final byte[] key;
  final byte[] value;
  final List<Header> headers;
  final long timeMs;
  final int partition;

  Event(byte[] key, byte[] value, List<Header> headers, long timeMs, int partition) {
    this.key = key;
    this.value = value;
    this.headers = headers;
    this.timeMs = timeMs;
    this.partition = partition;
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
    return new Event(key, value, all, timeMs, partition);
  }

  /** Returns a copy with another text header. */
  public Event withHeader(String name, String headerValue) {
    return withHeader(name, encode(headerValue));
  }

  /** Returns a copy with this timestamp, instead of the time at which it is sent. */
  public Event withTime(Instant time) {
    return new Event(key, value, headers, Arguments.between("event time", time, Instant.EPOCH, MAX_TIME).toEpochMilli(), partition);
  }

  /** Returns a copy that goes to this partition, regardless of its key. */
  public Event withPartition(int number) {
    return new Event(key, value, headers, timeMs, Arguments.between("partition", number, 0, Integer.MAX_VALUE));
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
