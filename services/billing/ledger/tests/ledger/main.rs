//! Integration tests that feed frames to the ledger and check the resulting usage and differences.

mod cores;
mod facts;
mod fold;
mod golden;
mod kit;
mod laws;
mod reconcile;
mod simulation;
mod usage;
mod world;
