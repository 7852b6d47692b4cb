//! Tests the workloads and their checkers: each deliberate bug must make a seed fail that passes without it.

use std::num::NonZero;

use meridian_sdk::types::mutant::NodeMutant::{self, *};

use crate::plan::Workload::{self, *};
use crate::plan::features::FIRST_FEATURE_SEED;
use crate::plan::moves::FIRST_MOVING_SEED;
use crate::plan::storage::{FIRST_SKIPPING_SEED, StorageOptions};
use crate::plan::{Action, Plan};
use crate::run::{Error, Options, Run};

/// A mutant, the workload that detects it, and what a plan needs to reach it (see `run --with`).
type Target = (NodeMutant, Workload, &'static [&'static str]);

#[rustfmt::skip]
const MUTANTS: &[Target] = &[
    (NoWriteFence, Events, &["Events on Home", "200 ms apart", "PlannedFailover us"]),
    (NoLease, Events, &["Events on Home", "3 x 1", "min-regions 1", "automatic failover", "Isolate us"]),
    (ReaderNotToldOfCut, Events, &["Events on Home", "3 x 1", "Isolate us", "Failover us"]),
    (LaggingNodeDelivers, Events, &["Events on Home", "3 x 1", "Isolate us", "Failover us"]),
    (LateEventsNotAppended, Events, &["Events on Home", "3 x 1", "min-regions 1", "Isolate us", "Failover us"]),
    (CommitWithoutMajority, Bank, &["Bank on Home", "min-regions 2", "Link us to eu", "Link us to ap", "ForcedFailover us"]),
    (CutNotClosed, Bank, &["lagging shard", "ForcedFailover us"]),
    (DecideWithoutMajority, Events, &["Events on Ordered", "3 x 1", "Link us to eu", "Link us to ap", "ForcedFailover us"]),
    (MoveWithoutFencing, Events, &["Events on Ordered", "3 x 1", "Link us to eu", "Link ap to eu", "ForcedFailover us to eu"]),
    (LeasedBeforeKept, Queue, &["1 x 3", "PowerLoss"]),
    (CommitNotFenced, Group, &["1 x 3"]),
    (CommitsWhatWasRead, Group, &["1 x 3"]),
    (QueueReadsOn, Queue, &["1 x 3", "PowerLoss"]),
    (LettersNotNoted, Queue, &["1 x 3", "PowerLoss"]),
    (RowsTornApart, Queue, &["1 x 1"]),
    (ConfirmedByHomeAlone, Events, &["survives", "Events on Home", "3 x 1", "Isolate home"]),
    (ReceiptsNotFenced, Events, &["survives", "Events on Home", "3 x 1", "OneWayPartition successor to home"]),
    (CutWithoutSurvey, Events, &["survives", "Events on Home", "3 x 1", "OneWayPartition home"]),
    (ReadsUnconfirmed, Events, &["survives", "Events on Home", "3 x 1", "Isolate home"]),
    (RowsNotConfirmed, Queue, &["survives", "Queue on Home", "3 x 1", "Isolate home"]),
    (PurgeTombstoneKeepValue, Compaction, &["1 x 3"]),
    (AbortedEventSupersedes, Compaction, &["1 x 3"]),
    (EvictBeforeUpload, Events, &["1 x 3", "HungBucket"]),
    (SwitchWithoutTail, Events, &["only moves", "Events on Regional", "3 x 1", "200 ms apart", "move Shards"]),
    (OldCopyNotPurged, Restriction, &["only moves", "2 x 1", "RestrictStream"]),
    (ReusedKeyAccepted, Idempotency, &["features", "1 x 3"]),
    (FilterFailureHidden, Events, &["features", "1 x 3"]),
    (ScheduledJobsForgotten, Queue, &["features", "delivery times", "1 x 3", "PowerLoss"]),
    (IncompleteStateUsed, Events, &["skipped state"]),
];

pub fn find(name: &str) -> Result<Target, Error> {
    let target = MUTANTS.iter().find(|(mutant, ..)| format!("{mutant:?}") == name);
    target.copied().ok_or_else(|| Error::NoSuchMutant(name.into()))
}

#[derive(Debug, clap::Args)]
pub struct Hunt {
    /// Default: all mutants.
    names: Vec<String>,
    /// The first seed.
    #[arg(long, default_value = "0")]
    from: u64,
    /// The number of seeds after which a mutant counts as missed.
    #[arg(long, default_value = "60")]
    seeds: NonZero<usize>,
}

impl Hunt {
    /// Returns whether all mutants were caught.
    pub fn run(&self) -> Result<bool, Error> {
        let chosen = self.names.iter().map(|name| find(name)).collect::<Result<Vec<_>, _>>()?;
        let mut all_caught = true;
        for &(mutant, workload, texts) in if chosen.is_empty() { MUTANTS } else { &chosen } {
            all_caught &= self.catch(mutant, workload, texts)?;
        }
        Ok(all_caught)
    }

    fn catch(&self, mutant: NodeMutant, workload: Workload, texts: &[&str]) -> Result<bool, Error> {
        let first_seed = match texts[0] {
            "only moves" => FIRST_MOVING_SEED,
            "features" => FIRST_FEATURE_SEED,
            "skipped state" => FIRST_SKIPPING_SEED,
            _ => 0,
        };
        let plans = (self.from.max(first_seed)..=u64::MAX).map(Plan::from_seed).filter(|plan| {
            matches!(plan.workloads[..], [(only, _)] if only == workload)
                // Damage can cause the same failures as a mutant.
                && !plan.has(Action::Corrupt)
                && plan.survives == texts.contains(&"survives")
                && texts.iter().all(|text| plan.mentions(text))
        });
        for (count, plan) in (1..=self.seeds.get()).zip(plans) {
            let storage =
                StorageOptions { skips_state: plan.storage.skips_state, ..StorageOptions::default() };
            let plan = Plan { storage, ..plan };
            let mutated = Plan { mutant: Some(format!("{mutant:?}")), ..plan.clone() };
            let mutated = Run::simulate(mutated, &Options::default())?;
            if mutated.first_failure().is_none() {
                continue;
            }
            let original = Run::simulate(plan, &Options::default())?;
            if original.first_failure().is_none() {
                // A mutant can violate several invariants, and the schedule decides which comes first.
                println!("{mutant:?}: caught in run {count}, by seed {}", original.plan.seed);
                mutated.report.failures.iter().for_each(|failure| println!("  {failure}"));
                return Ok(true);
            }
            println!("This seed also fails without the mutant:\n{original}");
        }
        println!("{mutant:?}: MISSED in {} seeds; check that the server is a development build", self.seeds);
        Ok(false)
    }
}
