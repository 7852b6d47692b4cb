// A Flink job with exactly-once output, which counts each user's clicks in an embedded cluster. The arguments are the
// bootstrap address, the job's name, the checkpoint directory and, optionally, the checkpoint to restore.
//
// Topics: NAME-clicks (the value is the user), and the output NAME-counts ("user:count").
// Each line of standard input triggers a checkpoint, whose path is printed as `checkpoint PATH`. The line `savepoint`
// triggers a savepoint instead, which pre-commits the sink's transaction but does not commit it.

import java.time.Duration;
import java.util.Map;
import java.util.Scanner;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.runtime.jobgraph.SavepointRestoreSettings;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

public class CountClicks {
    public static void main(String[] arguments) {
        try {
            run(arguments);
        } catch (Exception error) {
            exit(error);
        }
    }

    private static void run(String[] arguments) throws Exception {
        var settings = Configuration.fromMap(Map.of(
                "execution.checkpointing.dir", "file://" + arguments[2],
                "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION",
                "io.tmp.dirs", arguments[2],
                "restart-strategy.type", "none",
                "jobmanager.bind-host", "127.0.0.1",
                "taskmanager.bind-host", "127.0.0.1",
                "rest.bind-address", "127.0.0.1",
                "rest.bind-port", "0"));
        var environment = new StreamExecutionEnvironment(settings).setParallelism(1);
        // The test triggers the checkpoints, so that it knows what they contain.
        long interval = Duration.ofDays(365).toMillis();
        environment.enableCheckpointing(interval).getCheckpointConfig().setMinPauseBetweenCheckpoints(interval);
        define(environment, arguments[0], arguments[1]);
        var job = environment.getStreamGraph().getJobGraph();
        if (arguments.length > 3) {
            job.setSavepointRestoreSettings(SavepointRestoreSettings.forPath(arguments[3]));
        }

        var cluster = new MiniCluster(new MiniClusterConfiguration.Builder().setConfiguration(settings).build());
        cluster.start();
        cluster.submitJob(job).get();
        cluster.requestJobResult(job.getJobID())
                .whenComplete((result, error) -> exit(error != null ? error : result.getSerializedThrowable().get()));
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var path = lines.nextLine().equals("savepoint")
                    ? cluster.triggerSavepoint(job.getJobID(), "file://" + arguments[2], false, SavepointFormatType.CANONICAL)
                    : cluster.triggerCheckpoint(job.getJobID());
            System.out.println("checkpoint " + path.get());
        }
    }

    private static void define(StreamExecutionEnvironment environment, String bootstrap, String name) {
        var clicks = KafkaSource.<String>builder()
                .setBootstrapServers(bootstrap)
                .setTopics(name + "-clicks")
                .setGroupId(name)
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        var serializer = KafkaRecordSerializationSchema.<String>builder()
                .setTopic(name + "-counts")
                .setKeySerializationSchema(new SimpleStringSchema())
                .setValueSerializationSchema(new SimpleStringSchema())
                .build();
        var counts = KafkaSink.<String>builder()
                .setBootstrapServers(bootstrap)
                .setRecordSerializer(serializer)
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix(name)
                // Flink's default of one hour exceeds the default limit of both Kafka and Meridian.
                .setProperty("transaction.timeout.ms", "900000")
                .build();
        environment.fromSource(clicks, WatermarkStrategy.noWatermarks(), "clicks")
                .map(user -> Tuple2.of(user, 1), Types.TUPLE(Types.STRING, Types.INT))
                .keyBy(click -> click.f0, Types.STRING)
                .sum(1)
                .map(count -> count.f0 + ":" + count.f1)
                .sinkTo(counts);
    }

    private static void exit(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }
}
