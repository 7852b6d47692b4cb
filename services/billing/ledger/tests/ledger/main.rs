//! Integration tests that feed frames to the ledger and check the resulting usage and differences.

mod producers;
mod facts;
mod apply;
mod golden;
mod fixtures;
mod properties;
mod reconcile;
mod simulation;
mod usage;
mod sim_cluster;
