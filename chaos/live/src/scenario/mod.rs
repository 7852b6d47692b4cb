//! The chaos scenarios. Each injects one numbered fault from docs/internals/invariants.md while all regions publish and
//! consume.
//!
//! A run passes only after its invariants have been checked, and every injected fault is counted.

mod catalogue;
mod clocks;
mod cut_off;
mod damaged;
mod deposed;
mod failover;
mod fenced;
mod figures;
mod flipped;
mod full_disk;
mod last_tail;
mod lost_region;
mod middle;
mod no_progress;
mod one_way;
mod own_flush;
mod power;
mod producers;
mod quorum;
mod raft_files;
mod raw;
mod relayed;
mod restored;
mod sets;
mod settling;
mod stage;
mod stopped;
mod sync_error;
mod two_claim;
mod wan_down;
mod wiped_disk;

pub use catalogue::{Scenario, all};
pub use stage::Harness;

use crate::laws::Verdict;
use crate::trouble::ChaosError;

/// The options of one scenario run.
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    /// Seed of all random choices.
    pub seed: u64,
    /// Runs fewer rounds, as the regular test suite does.
    pub short: bool,
}

impl RunOptions {
    /// Returns the number of rounds for this run.
    fn rounds(self, full: u32, short: u32) -> u32 {
        if self.short { short } else { full }
    }
}

type ScenarioResult = Result<Verdict, ChaosError>;
