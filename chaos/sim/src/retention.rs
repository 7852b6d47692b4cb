//! The retention settings of a simulation run, chosen at random for each region.

use std::time::Duration;

use meridian_shard::LaneRetention;
use meridian_types::Cursor;
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

/// The retention policies and timings of one simulation run.
#[derive(Clone, Debug)]
pub struct RetentionSettings {
    /// Policy of each region, by region index.
    policies: Vec<LaneRetention>,
    /// Interval between retention passes, in µs.
    pub enforcement_interval_us: u64,
    /// Time for which a released file stays readable, in µs.
    pub released_file_grace_period_us: u64,
}

impl RetentionSettings {
    /// Chooses random settings from a separate generator, so that retention does not change the run's other random
    /// choices.
    pub fn random(seed: u64, regions: usize) -> Self {
        let mut rng = Rng::seed_from_u64(!seed);
        let random_policy = |_| LaneRetention {
            max_age: [None, None, Some(300), Some(2_000)][rng.random_range(0..4)].map(Duration::from_millis),
            max_retained_bytes: [None, Some(500), Some(2_000), Some(8_000)][rng.random_range(0..4)],
            ..LaneRetention::default()
        };
        let policies = (0..regions).map(random_policy).collect();
        let check_interval_us = [100_000, 400_000, 1_200_000][rng.random_range(0..3)];
        let released_file_grace_period_us = [1_000, 300_000][rng.random_range(0..2)];
        Self { policies, enforcement_interval_us: check_interval_us, released_file_grace_period_us }
    }

    pub fn policy(&self, region: usize) -> LaneRetention {
        self.policies.get(region).cloned().unwrap_or_default()
    }

    /// Applies an operator's trim of the stream to every region.
    pub fn trim(&mut self, cursor: &Cursor) {
        for policy in &mut self.policies {
            policy.trim_cursor = Some(cursor.clone());
        }
    }
}
