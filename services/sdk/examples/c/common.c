// Client configuration and error handling for producer.c and consumer.c.
#include "common.h"

#include <stdio.h>
#include <stdlib.h>

_Noreturn void fail(const char *context, const char *reason) {
    fprintf(stderr, "%s: %s\n", context, reason);
    exit(1);
}

void set_option(rd_kafka_conf_t *config, const char *name, const char *value) {
    char error[512];
    if (rd_kafka_conf_set(config, name, value, error, sizeof error) != RD_KAFKA_CONF_OK) {
        fail(name, error);
    }
}

// librdkafka retries after most errors, such as a lost connection. Exit on those that a retry is unlikely to fix.
static void on_error(rd_kafka_t *client, int code, const char *reason, void *) {
    if (code == RD_KAFKA_RESP_ERR__FATAL) {
        char cause[512];
        rd_kafka_fatal_error(client, cause, sizeof cause);
        fail("fatal client error", cause);
    }
    if (code == RD_KAFKA_RESP_ERR__AUTHENTICATION) {
        fail("authentication failed; check MERIDIAN_API_KEY", reason);
    }
    fprintf(stderr, "retrying: %s\n", reason);
}

static const char *nonempty_variable(const char *name) {
    const char *value = getenv(name);
    return value != nullptr && value[0] != '\0' ? value : nullptr;
}

rd_kafka_conf_t *new_config(const char *brokers) {
    const char *ca_file = nonempty_variable("MERIDIAN_TLS_CA");
    const char *api_key = nonempty_variable("MERIDIAN_API_KEY");
    if (api_key != nullptr && ca_file == nullptr) {
        fail("MERIDIAN_API_KEY", "refusing to send the key without TLS; set MERIDIAN_TLS_CA");
    }

    rd_kafka_conf_t *config = rd_kafka_conf_new();
    rd_kafka_conf_set_error_cb(config, on_error);
    set_option(config, "bootstrap.servers", brokers);
    if (ca_file != nullptr) {
        set_option(config, "security.protocol", api_key != nullptr ? "SASL_SSL" : "SSL");
        set_option(config, "ssl.ca.location", ca_file);
    }
    if (api_key != nullptr) {
        set_option(config, "sasl.mechanism", "PLAIN");
        set_option(config, "sasl.username", "ignored");
        set_option(config, "sasl.password", api_key);
    }
    return config;
}

rd_kafka_t *new_client(rd_kafka_type_t type, rd_kafka_conf_t *config) {
    char error[512];
    rd_kafka_t *client = rd_kafka_new(type, config, error, sizeof error);
    if (client == nullptr) {
        fail("cannot create the client", error);
    }
    return client;
}
