// A Java producer, group consumer or share consumer with default settings. ../python/applications.py describes its
// arguments and output.

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.OffsetOutOfRangeException;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

public class Client {
    private static final Duration POLL_TIMEOUT = Duration.ofSeconds(1);

    public static void main(String[] arguments) {
        String mode = arguments[0], bootstrap = arguments[1], topic = arguments[2], name = arguments[3];
        Map<String, Object> group = Map.of("bootstrap.servers", bootstrap, "group.id", name);
        if (mode.equals("committed")) {
            group = Map.of("bootstrap.servers", bootstrap, "group.id", name, "auto.offset.reset", "earliest",
                "isolation.level", "read_committed", "client.rack", System.getenv().getOrDefault("CLIENT_RACK", ""),
                "client.id", name);
        }
        if (mode.equals("consume") || mode.equals("committed")) {
            var consumer = new KafkaConsumer<>(group, new StringDeserializer(), new StringDeserializer());
            consumer.subscribe(List.of(topic));
            while (true) {
                report(consumer.poll(POLL_TIMEOUT));
            }
        }
        if (mode.equals("assign")) {
            Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "auto.offset.reset", "earliest",
                "isolation.level", "read_committed", "client.rack", System.getenv("CLIENT_RACK"));
            var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
            var partitions = consumer.partitionsFor(topic).stream();
            consumer.assign(partitions.map(each -> new TopicPartition(topic, each.partition())).toList());
            while (true) {
                report(consumer.poll(POLL_TIMEOUT));
            }
        }
        if (mode.equals("no-reset")) {
            Map<String, Object> settings =
                Map.of("bootstrap.servers", bootstrap, "client.id", name, "auto.offset.reset", "none");
            var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
            var partitions = List.of(new TopicPartition(topic, 0));
            consumer.assign(partitions);
            consumer.seek(partitions.get(0), 0);
            while (true) {
                try {
                    report(consumer.poll(POLL_TIMEOUT));
                } catch (OffsetOutOfRangeException error) {
                    System.out.println("out of range");
                    consumer.pause(partitions);
                }
            }
        }
        if (mode.equals("share")) {
            var consumer = new KafkaShareConsumer<>(group, new StringDeserializer(), new StringDeserializer());
            consumer.subscribe(List.of(topic));
            while (true) {
                var records = consumer.poll(POLL_TIMEOUT);
                consumer.commitSync();
                report(records);
            }
        }
        boolean isTransactional = mode.equals("transact");
        Map<String, Object> settings = isTransactional
            ? Map.of("bootstrap.servers", bootstrap, "transactional.id", name) : Map.of("bootstrap.servers", bootstrap);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            if (isTransactional) {
                producer.initTransactions();
                producer.beginTransaction();
            }
            for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
                String value = lines.nextLine();
                if (isTransactional && (value.equals("commit") || value.equals("abort"))) {
                    if (value.equals("commit")) {
                        producer.commitTransaction();
                    } else {
                        producer.abortTransaction();
                    }
                    producer.beginTransaction();
                    continue;
                }
                producer.send(new ProducerRecord<>(topic, name, value), (stored, error) -> {
                    if (error != null) {
                        error.printStackTrace();
                        Runtime.getRuntime().halt(1);
                    }
                    report(stored.partition(), stored.offset(), name, value);
                });
            }
        }
    }

    private static void report(ConsumerRecords<String, String> records) {
        records.forEach(record -> report(record.partition(), record.offset(), record.key(), record.value()));
    }

    private static void report(int partition, long offset, String key, String value) {
        System.out.println("event " + partition + " " + offset + " " + key + " " + value);
    }
}
