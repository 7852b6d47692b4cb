// Runs the workers of a Kafka share group, for which only the Java client exists.
// Usage: `java -cp 'JARS/*' ShareWorkers.java BROKER TOPIC GROUP WORKERS MAX_POLL_RECORDS ACQUIRE_MODE`.
// Each input line is a number of pending events. Once the broker has confirmed all their acknowledgements, the program prints `acknowledged
// EVENTS in NANOSECONDS`. It fails if an event is lost or duplicated, and exits at the end of the input.

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

public final class ShareWorkers {
    private static final Duration POLL_TIMEOUT = Duration.ofMillis(100);
    private static final Duration STALL_TIMEOUT = Duration.ofSeconds(60);

    public static void main(String[] args) throws IOException, InterruptedException, ExecutionException {
        PrintStream results = System.out;
        // Keep the Kafka client's log out of the results.
        System.setOut(System.err);
        String broker = args[0];
        String topic = args[1];
        String group = args[2];
        int count = Integer.parseInt(args[3]);
        startAtEarliest(broker, group);
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", broker,
            "group.id", group,
            "share.acknowledgement.mode", "explicit",
            "max.poll.records", args[4],
            // `record_limit` fetches at most max.poll.records. `batch_optimized` fetches whole batches as they were published.
            "share.acquire.mode", args[5]);
        List<KafkaShareConsumer<byte[], byte[]>> consumers = new ArrayList<>();
        for (int number = 0; number < count; number++) {
            var bytes = new ByteArrayDeserializer();
            var consumer = new KafkaShareConsumer<byte[], byte[]>(settings, bytes, bytes);
            consumer.subscribe(List.of(topic));
            consumers.add(consumer);
        }
        ExecutorService threads = Executors.newFixedThreadPool(count);
        try (var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.US_ASCII))) {
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                var round = new Round(Integer.parseInt(line.trim()));
                Collection<Callable<Void>> work = new ArrayList<>();
                consumers.forEach(consumer -> work.add(() -> work(consumer, round)));
                for (Future<Void> worker : threads.invokeAll(work)) {
                    worker.get();
                }
                results.println("acknowledged " + round.events + " in " + round.elapsedNanos());
            }
        } finally {
            threads.shutdown();
            consumers.forEach(KafkaShareConsumer::close);
        }
    }

    /** Makes the group start at the earliest offset. By default, a new share group starts at the end. */
    private static void startAtEarliest(String broker, String group) throws InterruptedException, ExecutionException {
        var resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        var earliest = new ConfigEntry("share.auto.offset.reset", "earliest");
        Collection<AlterConfigOp> change = List.of(new AlterConfigOp(earliest, AlterConfigOp.OpType.SET));
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", broker))) {
            admin.incrementalAlterConfigs(Map.of(resource, change)).all().get();
        }
    }

    /** Polls and acknowledges events until the round is complete. Each poll sends the previous acknowledgements and receives their result. */
    private static Void work(KafkaShareConsumer<byte[], byte[]> consumer, Round round) {
        consumer.setAcknowledgementCommitCallback((offsets, error) -> {
            if (error != null) {
                throw new IllegalStateException("events were not acknowledged", error);
            }
            offsets.values().forEach(batch -> round.recordAcks(batch.size()));
        });
        while (round.isRunning()) {
            for (ConsumerRecord<byte[], byte[]> event : consumer.poll(POLL_TIMEOUT)) {
                round.recordLease(event.value());
                consumer.acknowledge(event, AcknowledgeType.ACCEPT);
            }
        }
        return null;
    }

    /** Tracks one round of events, which are numbered from 0 in the first eight bytes of their values. */
    private static final class Round {
        final int events;
        private final long startNanos = System.nanoTime();
        private final BitSet leased = new BitSet();
        private int acknowledged;
        private long lastAckNanos = startNanos;

        Round(int events) {
            this.events = events;
        }

        synchronized void recordLease(byte[] value) {
            int number = Math.toIntExact(ByteBuffer.wrap(value).order(ByteOrder.LITTLE_ENDIAN).getLong());
            if (number >= events || leased.get(number)) {
                throw new IllegalStateException("event " + number + " of " + events + " came twice, or is none of them");
            }
            leased.set(number);
        }

        synchronized void recordAcks(int count) {
            acknowledged += count;
            lastAckNanos = System.nanoTime();
        }

        synchronized boolean isRunning() {
            if (acknowledged < events && System.nanoTime() - lastAckNanos > STALL_TIMEOUT.toNanos()) {
                throw new IllegalStateException(acknowledged + " events of " + events + " were acknowledged, and no more");
            }
            return acknowledged < events;
        }

        synchronized long elapsedNanos() {
            return lastAckNanos - startNanos;
        }
    }
}
