//! The placement driver, which decides from heartbeats and fence responses when to elect shard leaders and change
//! replica sets.
//!
//! The driver is sans-I/O: it reads no clock and uses no randomness. A new driver is created whenever a node becomes
//! leader of the placement group, and a deposed driver may still send messages, so safety must not depend on there
//! being only one driver. The placement state machine validates the drivers' proposals in log order. Only `election.rs`
//! guarantees that an elected leader has every committed frame.

mod balance;
mod balance_model;
mod balance_round;
mod config;
mod core;
mod effect;
mod election;
mod input;
mod leadership;
mod liveness;
mod rank;
mod repair;
mod rules;
#[cfg(test)]
mod tests;
mod tracker;
mod zone_repair;

pub use balance::{BalanceMove, BalanceStatus, LoadReport, MoveKind, NodeLoad, ShardCounters, WaitReason};
pub use config::DriverConfig;
pub use core::PlacementDriver;
pub use effect::{Effect, ElectionResult};
pub use input::{DriverInput, FenceOutcome, FenceResponse, Heartbeat, LeaderReport};
pub use liveness::NodeLiveness;
