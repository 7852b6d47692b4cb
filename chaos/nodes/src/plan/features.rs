//! The plans that use idempotency keys, filters and delivery times.

use std::fmt;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::{Plan, Workload, pick};

/// Lower seeds use none of these features, because tests depend on their plans.
pub const FIRST_FEATURE_SEED: u64 = 1_000_000;
/// Gives the features their own generator, so that they do not change a seed's topology and steps.
const SEED_SALT: u64 = 0x6665_6174_7572_6573;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeatureOptions {
    /// Whether groups, queues and some readers have a filter.
    pub filters: bool,
    /// Whether the Queue workload's jobs have delivery times.
    pub delivery_times: bool,
    /// Applies to the Idempotency workload, and to a queue with delivery times.
    pub deletion: Option<Deletion>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deletion {
    Compaction,
    /// Trims during the faults, and a trim of the whole stream afterwards.
    Trim,
    /// An age limit that is set after the faults.
    Expiry,
}

impl Plan {
    /// Replaces the first workload of some plans with one that uses the features.
    pub(super) fn add_features(&mut self) {
        use Deletion::{Expiry, Trim};
        use Workload::{Events, Group, Idempotency, Queue, Retention};
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(self.seed ^ SEED_SALT);
        if self.seed < FIRST_FEATURE_SEED || self.lagging_shard || random.random_bool(0.7) {
            return;
        }
        let first = pick(
            random,
            &[Idempotency, Idempotency, Idempotency, Queue, Queue, Queue, Events, Group, Retention],
        );
        self.workloads[0].0 = first;
        let delivery_times = self.runs(Queue) && random.random_bool(0.8);
        let needs_filters = first != Idempotency && !(first == Queue && delivery_times);
        let compaction = Some(Deletion::Compaction);
        let deletion =
            pick(random, &[None, None, compaction, compaction, Some(Trim), Some(Trim), Some(Expiry)]);
        self.features = Some(FeatureOptions {
            filters: needs_filters || random.random_bool(0.5),
            delivery_times,
            deletion: deletion.filter(|_| first == Idempotency || delivery_times),
        });
    }

    pub fn has_filters(&self) -> bool {
        self.features.is_some_and(|features| features.filters)
    }

    pub fn has_delivery_times(&self) -> bool {
        self.features.is_some_and(|features| features.delivery_times)
    }

    pub fn deletion(&self) -> Option<Deletion> {
        self.features?.deletion
    }
}

impl fmt::Display for FeatureOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "features")?;
        let options = [
            (self.filters, "filters"),
            (self.delivery_times, "delivery times"),
            (self.deletion == Some(Deletion::Compaction), "compacted"),
            (self.deletion == Some(Deletion::Trim), "trimmed"),
            (self.deletion == Some(Deletion::Expiry), "expired"),
        ];
        options.iter().filter(|(is_on, _)| *is_on).try_for_each(|(_, option)| write!(f, ", {option}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_combine_each_feature_with_each_kind_of_change() {
        let plans = (FIRST_FEATURE_SEED..).map(Plan::from_seed).filter(|plan| plan.features.is_some());
        let plans: Vec<_> = plans.take(500).collect();
        plans.iter().for_each(|plan| plan.validate().unwrap());
        let changes =
            ["survives", "ForcedFailover", "AddPartitions", "move Shards", "compacted", "trimmed", "expired"];
        for feature in ["Idempotency", "filters", "delivery times"] {
            for change in changes {
                let has_both = |plan: &Plan| plan.mentions(feature) && plan.mentions(change);
                assert!(plans.iter().any(has_both), "{feature} with {change}");
            }
        }
    }
}
