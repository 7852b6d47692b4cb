//! The gRPC service of the schema registry.
