//! A test harness that runs clusters of real processes and injects faults into them.
//!
//! It starts nodes, sends them signals and parses command-line output. It signals only processes that it started,
//! leaves none behind, and accesses nodes only as a user can: through files, signals, ports and the binary.
//!
//! Failures panic, because the callers are tests. A panic preserves the cluster's directory.

mod binary;
mod cluster;
mod command;
mod consumed;
mod http;
mod load;
mod locate;
mod ports;
mod seed;
mod shards;
mod signals;
mod verify_report;
mod wait;

pub use binary::meridian_binary_path;
pub use cluster::{ClusterSetup, TestCluster};
pub use command::{CommandOutput, RunningCommand};
pub use consumed::{EventRow, consume, consume_with_options};
pub use http::{get, post};
pub use load::{
    AckedEvent, LoadGenerator, assert_stores_exactly_acked, longest_time_between_acks, numbered_events,
};
pub use ports::reserve_free_ports;
pub use seed::{Seed, print_uncaptured_line, report_skipped_test};
pub use shards::{NodeRow, ShardRow};
pub use verify_report::{LaneRegionReport, LaneReport, RegionReport, VerifyReport};
pub use wait::wait_until;
