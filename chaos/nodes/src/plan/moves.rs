//! The plans that move their workloads' streams to other shards, and crash a region between two steps.

use std::fmt;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::conversions::Crash;
use super::{Action, Plan, Workload, pick};

/// Lower seeds move nothing, because tests depend on their plans.
const FIRST_MOVING_SEED: u64 = 800_000;
/// Gives the moves their own generator, so that they do not change the rest of a seed's plan.
const SEED_SALT: u64 = 0x6d6f_7665_7300_0000;
/// The steps that nodes log during a move.
const STEPS: [&str; 6] = ["copying", "copied", "begun", "fenced", "prepared", "ended"];
const TENANT_STEPS: [&str; 4] = ["PHASE_PREPARING", "PHASE_COPYING", "PHASE_SWITCHED", "PHASE_PURGING"];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StreamMove {
    pub change: Change,
    pub crash: Crash,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Shards,
    Priority,
    /// Like `Shards`, and then cancels the move unless it is too late.
    Cancel,
    /// The Restriction workload excludes the last region, and then adds it again.
    RestrictStream,
    /// The same for the tenant, which the region cannot store again.
    RestrictTenant,
}

impl Change {
    pub fn is_restriction(self) -> bool {
        matches!(self, Self::RestrictStream | Self::RestrictTenant)
    }
}

impl Plan {
    /// A move waits for every node.
    fn can_move_streams(&self) -> bool {
        !self.has(Action::Corrupt) && !self.has(Action::LoseRegion) && !self.runs(Workload::Regions)
    }

    pub(super) fn add_moves(&mut self) {
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(self.seed ^ SEED_SALT);
        if self.seed < FIRST_MOVING_SEED
            || !self.can_move_streams()
            || self.lagging_shard
            || random.random_bool(0.7)
        {
            return;
        }
        let restricts =
            self.regions > self.min_regions && self.can_restrict_regions() && random.random_bool(0.4);
        let (changes, count): (&[Change], usize) = if restricts {
            self.workloads = vec![(Workload::Restriction, self.workloads[0].1)];
            let has_faults = random.random_bool(0.5);
            self.steps.retain(|step| has_faults && !step.action.is_move());
            (self.automatic_failover, self.majority_lease, self.storage) = Default::default();
            if let Some(options) = &mut self.tiering {
                (options.scenario, options.crashes_compaction) = (None, false);
            }
            (&[Change::RestrictStream, Change::RestrictTenant], 1)
        } else {
            (
                &[Change::Shards, Change::Shards, Change::Priority, Change::Cancel],
                pick(random, &[1, 2, STEPS.len()]),
            )
        };
        let first_step = random.random_range(0..STEPS.len());
        for index in 0..count {
            let mut crash = Crash {
                after_step: STEPS[(first_step + index) % STEPS.len()].to_owned(),
                region: random.random_bool(0.4).then(|| pick(random, self.region_names()).to_owned()),
                loses_power: random.random_bool(0.5),
                for_ms: pick(random, &[0, 0, 0, 12_000]),
            };
            let change = if count == STEPS.len() { Change::Shards } else { pick(random, changes) };
            if change == Change::RestrictTenant && random.random_bool(0.5) {
                crash.after_step = pick(random, &TENANT_STEPS).to_owned();
            }
            self.moves.push(StreamMove { change, crash });
        }
    }

    pub(super) fn validate_moves(&self) -> Result<(), &'static str> {
        let restricts = self.moves.iter().any(|planned| planned.change.is_restriction());
        if !self.moves.is_empty() && !self.can_move_streams() {
            Err("moves exclude Corrupt, LoseRegion and the Regions workload")
        } else if restricts != self.runs(Workload::Restriction)
            || (restricts
                && (self.moves.len() > 1 || self.workloads.len() > 1 || self.regions <= self.min_regions))
        {
            Err(
                "a restriction must be the only move, with only the Restriction workload and a region to spare",
            )
        } else {
            Ok(())
        }
    }
}

impl fmt::Display for StreamMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stream move {:?} crashing once {}", self.change, self.crash.after_step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_crash_each_kind_of_move_after_every_step() {
        let plans = (FIRST_MOVING_SEED..).map(Plan::from_seed).filter(|plan| !plan.moves.is_empty());
        let plans: Vec<_> = plans.take(2000).collect();
        plans.iter().for_each(|plan| plan.validate().unwrap());
        for change in [Change::Shards, Change::Priority, Change::RestrictStream, Change::RestrictTenant] {
            for step in STEPS {
                let text = format!("{change:?} crashing once {step}");
                assert!(plans.iter().any(|plan| plan.mentions(&text)), "{text}");
            }
        }
    }
}
