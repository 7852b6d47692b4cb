import java.time.Duration;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** The benchmark's operations with kafka-clients. */
final class KafkaRun {
  private KafkaRun() {}

  static void publish(Benchmark run) {
    Map<String, Object> settings = Map.of("bootstrap.servers", run.address, "acks", "all", "enable.idempotence", true,
        "compression.type", "none", "buffer.memory", (long) Benchmark.MEMORY_BYTES, "linger.ms", 5, "batch.size", 262_144);
    try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
      run.publish((index, key, value) -> producer.send(new ProducerRecord<>(run.stream, key, value),
          (metadata, error) -> run.onAcknowledged(index, error)), producer::flush);
    }
  }

  static void consume(Benchmark run) {
    Map<String, Object> settings = Map.of("bootstrap.servers", run.address, "auto.offset.reset", "earliest", "max.poll.records", 2000,
        "check.crcs", true);
    try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
      consumer.assign(IntStream.range(0, 4).mapToObj(partition -> new TopicPartition(run.stream, partition)).toList());
      while (true) {
        for (ConsumerRecord<byte[], byte[]> event : consumer.poll(Duration.ofSeconds(1))) {
          if (run.onConsumed(event.value())) {
            return;
          }
        }
      }
    }
  }
}
