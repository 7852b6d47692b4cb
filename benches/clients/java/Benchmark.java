import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Locale;
import java.util.Random;
import java.util.stream.IntStream;

/** The benchmark program that ../README.md specifies. It loads only the library of the client that it measures. */
public final class Benchmark {
  static final int VALUE_BYTES = 1024;
  static final int MEMORY_BYTES = 16 << 20;

  final String address;
  final String stream;
  private final long warmup;
  private final long total;
  private final byte[][] keys = IntStream.range(0, 1024).mapToObj(n -> ("key-" + n).getBytes(StandardCharsets.US_ASCII)).toArray(byte[][]::new);
  private final byte[] template = new byte[VALUE_BYTES];
  // One thread writes the totals. A flush makes them visible to the main thread.
  private long events;
  private long bytes;
  private long checksum;
  private long startNanos;
  private long endNanos;

  /** Sends event number {@code index}. */
  interface Send {
    void send(long index, byte[] key, byte[] value);
  }

  private Benchmark(String[] args) {
    address = args[2];
    stream = args[3];
    warmup = Long.parseLong(args[4]);
    total = warmup + Long.parseLong(args[5]);
    new Random(1).nextBytes(template);
  }

  public static void main(String[] args) {
    Benchmark run = new Benchmark(args);
    switch (args[0] + " " + args[1]) {
      case "meridian publish" -> MeridianRun.publish(run);
      case "meridian consume" -> MeridianRun.consume(run);
      case "kafka publish" -> KafkaRun.publish(run);
      case "kafka consume" -> KafkaRun.consume(run);
      default -> throw new IllegalArgumentException("expected meridian or kafka, and then publish or consume");
    }
    System.out.printf(Locale.ROOT, "{\"events\": %d, \"bytes\": %d, \"checksum\": %d, \"seconds\": %.6f}%n", run.events, run.bytes, run.checksum,
        (run.endNanos - run.startNanos) / 1e9);
  }

  void publish(Send send, Runnable flush) {
    for (long index = 0; index < total; index++) {
      if (index == warmup) {
        flush.run();
        startNanos = System.nanoTime();
      }
      send.send(index, keys[(int) (index % keys.length)], ByteBuffer.wrap(template.clone()).putLong(index).array());
    }
    flush.run();
    endNanos = System.nanoTime();
  }

  void onAcknowledged(long index, Throwable error) {
    if (error != null) {
      error.printStackTrace();
      Runtime.getRuntime().halt(1);
    }
    events++;
    bytes += VALUE_BYTES;
    checksum += index;
  }

  /** Returns true after the last event. */
  boolean onConsumed(byte[] value) {
    bytes += value.length;
    checksum += ByteBuffer.wrap(value).getLong();
    if (++events == warmup) {
      startNanos = System.nanoTime();
    } else if (events == total) {
      endNanos = System.nanoTime();
    }
    return events == total;
  }
}
