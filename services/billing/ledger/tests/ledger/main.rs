//! The ledger, as its users see it: frames in, usage and differences out.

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
