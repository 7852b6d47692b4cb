//! Translates Confluent's Schema Registry REST API to the gRPC service.
