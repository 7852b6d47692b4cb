//! The chaos scenarios. Each injects one numbered fault from docs/internals/invariants.md while all regions publish and
//! consume.
//!
//! A run passes only after its invariants have been checked, and every injected fault is counted.

mod bit_flip;
mod catalogue;
mod clocks;
mod compaction;
mod competing_leaders;
mod corruption;
mod cut_off;
mod deposed;
mod failover;
mod failover_time;
mod fenced;
mod full_disk;
mod harness;
mod last_tail;
mod lost_region;
mod mid_file_corruption;
mod no_progress;
mod one_way;
mod own_flush;
mod power;
mod producers;
mod quorum;
mod raft_files;
mod raw;
mod relayed;
mod replica_sets;
mod restored;
mod stopped;
mod sync_error;
mod wan_down;
mod wiped_disk;

pub use catalogue::{Scenario, all_scenarios};
pub use harness::ScenarioHarness;

use crate::error::ChaosError;
use crate::invariants::ScenarioVerdict;

/// The options of one scenario run.
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    /// Seed of all random choices.
    pub seed: u64,
    /// Whether to repeat each fault fewer times, as the regular test suite does.
    pub is_short_run: bool,
}

impl RunOptions {
    /// Returns how often to repeat the fault: `short` times in a short run, otherwise `full`.
    fn repeat_count(self, full: u32, short: u32) -> u32 {
        if self.is_short_run { short } else { full }
    }
}

type ScenarioResult = Result<ScenarioVerdict, ChaosError>;
