// A Kafka Streams bank with exactly-once processing. It books each transfer as a debit and a credit. The arguments are
// the bootstrap addresses, the instance's name and the state directory.
//
// Topics: transfers (ID to "PAYER PAYEE AMOUNT"), and the output ledger (account to "ID CHANGE BALANCE INSTANCE").

import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;

public class Bank {
    public static void main(String[] arguments) {
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("application.id", "bank");
        settings.put("state.dir", arguments[2]);
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        settings.put("commit.interval.ms", 500);
        // Emits every balance, so that a lost or repeated update is visible.
        settings.put("statestore.cache.max.bytes", 0);
        // An instance that rejoins the group gets tasks at once, even if it has to restore their state.
        settings.put("acceptable.recovery.lag", 1_000_000_000L);
        // A frozen node accepts connections, so only these timeouts make a client leave it.
        settings.put("request.timeout.ms", 5_000);
        settings.put("socket.connection.setup.timeout.ms", 3_000);
        settings.put("socket.connection.setup.timeout.max.ms", 3_000);
        settings.put("metadata.recovery.rebootstrap.trigger.ms", 10_000);
        // The admin client checks its request timeout only when it wakes up, which can otherwise take 60 s.
        settings.put("admin.metadata.max.age.ms", 5_000);

        var builder = new StreamsBuilder();
        builder.<String, String>stream("transfers")
                .flatMap(Bank::debitAndCredit)
                .groupByKey()
                .aggregate(() -> "opening 0 0", Bank::book)
                .toStream()
                .mapValues(entry -> entry + " " + arguments[1])
                .to("ledger");
        var streams = new KafkaStreams(builder.build(), settings);
        streams.setStateListener((state, previous) -> {
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        streams.start();
    }

    private static List<KeyValue<String, String>> debitAndCredit(String id, String transfer) {
        String[] fields = transfer.split(" ");
        return List.of(KeyValue.pair(fields[0], id + " -" + fields[2]), KeyValue.pair(fields[1], id + " " + fields[2]));
    }

    private static String book(String account, String change, String lastEntry) {
        return change + " " + (Long.parseLong(lastEntry.split(" ")[2]) + Long.parseLong(change.split(" ")[1]));
    }
}
