// An idempotent producer. Publishes each VALUE with the key KEY, and exits with status 0 only if all are stored.
//
//     producer BROKERS STREAM KEY VALUE...
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "common.h"

// Called from rd_kafka_poll and rd_kafka_flush, once for each event.
static void on_delivery(rd_kafka_t *, const rd_kafka_message_t *message, void *failures) {
    if (message->err == RD_KAFKA_RESP_ERR_NO_ERROR) {
        printf("stored: partition %" PRId32 " offset %" PRId64 "\n", message->partition, message->offset);
        return;
    }
    const char *outcome =
        rd_kafka_message_status(message) == RD_KAFKA_MSG_STATUS_NOT_PERSISTED ? "not stored" : "possibly stored";
    fprintf(stderr, "%s: %s\n", outcome, rd_kafka_err2str(message->err));
    ++*(int *)failures;
}

static void publish(rd_kafka_t *producer, const char *stream, const char *key, char *value) {
    rd_kafka_resp_err_t error;
    while ((error = rd_kafka_producev(producer, RD_KAFKA_V_TOPIC(stream), RD_KAFKA_V_KEY(key, strlen(key)),
                                      RD_KAFKA_V_VALUE(value, strlen(value)), RD_KAFKA_V_MSGFLAGS(RD_KAFKA_MSG_F_COPY),
                                      RD_KAFKA_V_END)) == RD_KAFKA_RESP_ERR__QUEUE_FULL) {
        rd_kafka_poll(producer, 100); // Acknowledgements free space in the queue.
    }
    if (error != RD_KAFKA_RESP_ERR_NO_ERROR) {
        fail("cannot publish", rd_kafka_err2str(error));
    }
    rd_kafka_poll(producer, 0);
}

int main(int argc, char **argv) {
    if (argc < 5) {
        fputs("usage: producer BROKERS STREAM KEY VALUE...\n", stderr);
        return 2;
    }
    int failures = 0;
    rd_kafka_conf_t *config = new_config(argv[1]);
    // Without idempotence, a retry can duplicate or reorder events.
    set_option(config, "enable.idempotence", "true");
    // Meridian's clients and Kafka's Java client hash keys with murmur2. librdkafka's default is CRC32.
    set_option(config, "partitioner", "murmur2_random");
    set_option(config, "delivery.timeout.ms", "60000");
    rd_kafka_conf_set_dr_msg_cb(config, on_delivery);
    rd_kafka_conf_set_opaque(config, &failures);
    rd_kafka_t *producer = new_client(RD_KAFKA_PRODUCER, config);

    for (int i = 4; i < argc; i++) {
        publish(producer, argv[2], argv[3], argv[i]);
    }
    rd_kafka_flush(producer, -1); // Each event is acknowledged or fails within delivery.timeout.ms.
    rd_kafka_destroy(producer);
    return failures > 0;
}
