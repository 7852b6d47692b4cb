// Publishes an event in Flink's `avro-confluent` format, and reads it with a newer schema. ../test.sh runs this file
// against a temporary cluster. The argument is a topic with one partition, whose contract validates values.

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.flink.avro.shaded.org.apache.avro.Schema;
import org.apache.flink.avro.shaded.org.apache.avro.SchemaBuilder;
import org.apache.flink.avro.shaded.org.apache.avro.generic.GenericRecordBuilder;
import org.apache.flink.formats.avro.registry.confluent.ConfluentRegistryAvroDeserializationSchema;
import org.apache.flink.formats.avro.registry.confluent.ConfluentRegistryAvroSerializationSchema;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class AvroRoundTrip {
    public static void main(String[] arguments) throws Exception {
        String topic = arguments[0];
        String url = System.getenv("REGISTRY_US");
        Map<String, Object> kafka = new HashMap<>(Map.of("bootstrap.servers", System.getenv("KAFKA_US")));
        Map<String, Object> registry = new HashMap<>();
        String key = System.getenv("MERIDIAN_API_KEY");
        if (key != null) {
            String ca = System.getenv("MERIDIAN_TLS_CA");
            String login = "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"flink\"";
            kafka.put("security.protocol", "SASL_SSL");
            kafka.put("sasl.mechanism", "PLAIN");
            kafka.put("sasl.jaas.config", login + " password=\"" + key + "\";");
            kafka.put("ssl.truststore.type", "PEM");
            kafka.put("ssl.truststore.location", ca);
            registry.put("basic.auth.credentials.source", "USER_INFO");
            registry.put("basic.auth.user.info", "flink:" + key);
            registry.put("schema.registry.ssl.truststore.type", "PEM");
            registry.put("schema.registry.ssl.truststore.location", ca);
        }

        Schema writer = SchemaBuilder.record("Order").fields().requiredLong("id").endRecord();
        Schema reader = SchemaBuilder.record("Order").fields().requiredLong("id").optionalString("note").endRecord();
        var serializer = ConfluentRegistryAvroSerializationSchema.forGeneric(topic + "-value", writer, url, registry);
        byte[] value = serializer.serialize(new GenericRecordBuilder(writer).set("id", 7L).build());
        try (var producer = new KafkaProducer<>(kafka, new ByteArraySerializer(), new ByteArraySerializer())) {
            producer.send(new ProducerRecord<>(topic, value)).get();
        }

        var deserializer = ConfluentRegistryAvroDeserializationSchema.forGeneric(reader, url, registry);
        try (var consumer = new KafkaConsumer<>(kafka, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            var partitions = List.of(new TopicPartition(topic, 0));
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var order = deserializer.deserialize(consumer.poll(Duration.ofSeconds(60)).iterator().next().value());
            if (!order.equals(new GenericRecordBuilder(reader).set("id", 7L).build())) {
                throw new AssertionError("read " + order);
            }
        }
    }
}
