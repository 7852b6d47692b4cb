//! A test harness that runs clusters of real processes and injects faults into them.
//!
//! It starts nodes, sends them signals and parses command-line output. It signals only processes that it started,
//! leaves none behind, and accesses nodes only as a user can: through files, signals, ports and the binary.
//!
//! Failures panic, because the callers are tests. A panic preserves the cluster's directory.

mod binary;
mod command;
mod consumed;
mod http;
mod load;
mod ports;
mod seed;
mod shards;
mod signals;
mod verified;
mod wait;
mod world;

pub use binary::meridian;
pub use command::{Background, Ended};
pub use consumed::{Row, consume, next_rows};
pub use http::{get, post};
pub use load::{Acked, Load, holds_exactly, longest_silence, numbers};
pub use ports::free_ports;
pub use seed::{Seed, say, skip};
pub use shards::{NodeRow, ShardRow};
pub use verified::{CopyReport, LaneReport, RegionReport, Report};
pub use wait::until;
pub use world::{Setup, World};
