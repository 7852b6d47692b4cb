// A consumer group member that reads the events of every region, at least once.
// REGIONS lists all regions of the cluster, such as us,eu. Exits after COUNT events, or on SIGINT or SIGTERM.
//
//     consumer BROKERS STREAM REGIONS GROUP [COUNT]
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "common.h"

static volatile sig_atomic_t stopping = 0;

static void on_signal(int) {
    stopping = 1;
}

// The topic `orders` has only the local region's events. The others are in `eu.orders` and, after a restore of eu, in
// `eu-v1.orders`. Returns a pattern for all of them, such as ^((us|eu)(-v[0-9]+)?\.)?orders$. The caller frees it.
static char *all_regions_pattern(const char *stream, const char *regions) {
    char *pattern = malloc(strlen(regions) + 2 * strlen(stream) + 32);
    if (pattern == nullptr) {
        fail("cannot subscribe", "out of memory");
    }
    char *end = pattern + sprintf(pattern, "^((");
    for (const char *c = regions; *c != '\0'; c++) {
        *end++ = *c == ',' ? '|' : *c;
    }
    end += sprintf(end, ")(-v[0-9]+)?\\.)?");
    for (const char *c = stream; *c != '\0'; c++) {
        if (*c == '.') {
            *end++ = '\\';
        }
        *end++ = *c;
    }
    strcpy(end, "$");
    return pattern;
}

static void subscribe(rd_kafka_t *consumer, const char *stream, const char *regions) {
    char *pattern = all_regions_pattern(stream, regions);
    rd_kafka_topic_partition_list_t *topics = rd_kafka_topic_partition_list_new(1);
    rd_kafka_topic_partition_list_add(topics, pattern, RD_KAFKA_PARTITION_UA);
    rd_kafka_resp_err_t error = rd_kafka_subscribe(consumer, topics);
    rd_kafka_topic_partition_list_destroy(topics);
    free(pattern);
    if (error != RD_KAFKA_RESP_ERR_NO_ERROR) {
        fail("cannot subscribe", rd_kafka_err2str(error));
    }
}

// Keys and values are not NUL-terminated, and either can be absent.
static void handle(const rd_kafka_message_t *message) {
    const char *key = message->key != nullptr ? message->key : "";
    const char *value = message->payload != nullptr ? message->payload : "";
    printf("read: %s %.*s %.*s\n", rd_kafka_topic_name(message->rkt), (int)message->key_len, key, (int)message->len,
           value);
    if (fflush(stdout) != 0) {
        fail("cannot handle the event", "stdout is not writable");
    }
}

// Includes the event in the next automatic commit.
static void mark_handled(const rd_kafka_message_t *message) {
    rd_kafka_resp_err_t error = rd_kafka_offset_store(message->rkt, message->partition, message->offset);
    if (error != RD_KAFKA_RESP_ERR_NO_ERROR) {
        fprintf(stderr, "the event may be delivered again: %s\n", rd_kafka_err2str(error));
    }
}

int main(int argc, char **argv) {
    char *count_end = "";
    long count = argc == 6 ? strtol(argv[5], &count_end, 10) : 0;
    if (argc < 5 || argc > 6 || (argc == 6 && (count < 1 || *count_end != '\0'))) {
        fputs("usage: consumer BROKERS STREAM REGIONS GROUP [COUNT]\n", stderr);
        return 2;
    }
    signal(SIGINT, on_signal);
    signal(SIGTERM, on_signal);

    rd_kafka_conf_t *config = new_config(argv[1]);
    set_option(config, "group.id", argv[4]);
    set_option(config, "auto.offset.reset", "earliest");
    // By default, librdkafka can commit an event that was delivered but not yet handled, so a crash would skip it.
    set_option(config, "enable.auto.offset.store", "false");
    rd_kafka_t *consumer = new_client(RD_KAFKA_CONSUMER, config);
    rd_kafka_poll_set_consumer(consumer);
    subscribe(consumer, argv[2], argv[3]);

    long handled = 0;
    while (!stopping && (count == 0 || handled < count)) {
        rd_kafka_message_t *message = rd_kafka_consumer_poll(consumer, 200);
        if (message == nullptr) {
            continue;
        }
        if (message->err == RD_KAFKA_RESP_ERR__FATAL) {
            fail("fatal consumer error", rd_kafka_message_errstr(message));
        } else if (message->err != RD_KAFKA_RESP_ERR_NO_ERROR) {
            fprintf(stderr, "retrying: %s\n", rd_kafka_message_errstr(message));
        } else {
            handle(message);
            mark_handled(message);
            handled++;
        }
        rd_kafka_message_destroy(message);
    }

    // Commits, and leaves the group so that other members take over immediately.
    rd_kafka_resp_err_t error = rd_kafka_consumer_close(consumer);
    rd_kafka_destroy(consumer);
    if (error != RD_KAFKA_RESP_ERR_NO_ERROR) {
        fail("cannot close the consumer", rd_kafka_err2str(error));
    }
    return 0;
}
