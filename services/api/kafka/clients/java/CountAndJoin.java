// A Kafka Streams application with exactly-once processing. It counts each user's clicks, and joins every new count
// with the user's name. The arguments are the bootstrap address, the application ID and the state directory.
//
// Topics: ID-clicks (the value is the user), ID-users (user to name), and the output ID-counts (user to "name:count").

import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;

public class CountAndJoin {
    public static void main(String[] arguments) {
        String id = arguments[1];
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("application.id", id);
        settings.put("state.dir", arguments[2]);
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        // Emits every count, so that a lost or repeated update is visible.
        settings.put("statestore.cache.max.bytes", 0);
        // Streams does not leave its group when it stops, so the group stays in its region for this long.
        settings.put("session.timeout.ms", 10_000);

        var builder = new StreamsBuilder();
        builder.<String, String>stream(id + "-clicks")
                .groupBy((page, user) -> user)
                .count()
                .toStream()
                .leftJoin(builder.<String, String>table(id + "-users"), (count, name) -> name + ":" + count)
                .to(id + "-counts");
        var streams = new KafkaStreams(builder.build(), settings);
        streams.setStateListener((state, previous) -> {
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
