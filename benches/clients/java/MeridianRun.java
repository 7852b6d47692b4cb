import meridian.client.Client;
import meridian.client.Compression;
import meridian.client.ConsumedEvent;
import meridian.client.Event;
import meridian.client.Publisher;

/** The benchmark's operations with Meridian's client. */
final class MeridianRun {
  private MeridianRun() {}

  static void publish(Benchmark run) {
    try (Client client = Client.builder().endpoints(run.address).connect()) {
      Publisher publisher = client.publisher(run.stream).compression(Compression.NONE).memoryBytes(Benchmark.MEMORY_BYTES).build();
      run.publish((index, key, value) -> publisher.send(Event.of(key, value)).whenComplete((ack, error) -> run.onAcknowledged(index, error)),
          publisher::flush);
    }
  }

  static void consume(Benchmark run) {
    try (Client client = Client.builder().endpoints(run.address).connect()) {
      for (ConsumedEvent event : client.consumer(run.stream).build()) {
        if (run.onConsumed(event.value())) {
          return;
        }
      }
    }
  }
}
