//! Publishers and consumers of typed events for the Rust client.
