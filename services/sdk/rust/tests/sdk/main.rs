//! Integration tests of the Rust client.

mod admin;
mod client_rules;
mod consuming;
mod durability;
mod failover;
mod fake;
mod groups;
mod opentelemetry;
mod publishing;
mod queues;
mod region_failover;
mod released;
mod scenarios;
mod support;
mod tls;
mod vectors;
mod wakeups;
mod zones;
