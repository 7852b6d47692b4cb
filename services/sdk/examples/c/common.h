// Client configuration and error handling for producer.c and consumer.c.
#ifndef MERIDIAN_EXAMPLE_COMMON_H
#define MERIDIAN_EXAMPLE_COMMON_H

#include <librdkafka/rdkafka.h>

// Prints "CONTEXT: REASON" and exits with status 1.
_Noreturn void fail(const char *context, const char *reason);

// Returns a configuration for the Kafka listeners in `brokers`, a comma-separated list of HOST:PORT in one region.
// MERIDIAN_TLS_CA (the path of a CA file) enables TLS, and MERIDIAN_API_KEY enables authentication.
rd_kafka_conf_t *new_config(const char *brokers);

void set_option(rd_kafka_conf_t *config, const char *name, const char *value);

// Takes ownership of `config`.
rd_kafka_t *new_client(rd_kafka_type_t type, rd_kafka_conf_t *config);

#endif
