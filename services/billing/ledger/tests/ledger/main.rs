//! Integration tests that feed frames to the ledger and check the resulting usage and differences.

mod apply;
mod facts;
mod fixtures;
mod golden;
mod producers;
mod properties;
mod reconcile;
mod regions;
mod sim_cluster;
mod simulation;
mod snapshots;
mod stream_moves;
mod tiered;
mod usage;
