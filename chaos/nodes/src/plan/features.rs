//! The plans that use idempotency keys, filters and delivery times.

use std::fmt;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::{Plan, StreamKind, Workload, pick};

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
    /// Whether the Group workload's filter changes.
    #[serde(default)]
    pub filter_change: bool,
    /// Whether some jobs get their delivery time from a Kafka header.
    #[serde(default)]
    pub kafka_jobs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deletion {
    Compaction,
    /// Trims during the faults, and a trim of the whole stream afterwards.
    Trim,
    /// An age limit that is set after the faults.
    Expiry,
    /// The events stay, but their idempotency keys expire during the faults.
    ShortWindow,
}

impl Plan {
    /// Returns the features' generator, or `None` if the plan is not among the `share` of plans that use them.
    fn feature_generator(&self, share: f64) -> Option<Xoshiro256PlusPlus> {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(self.seed ^ SEED_SALT);
        let is_plain =
            self.seed < FIRST_FEATURE_SEED || self.lagging_shard || random.random_bool(1.0 - share);
        (!is_plain).then_some(random)
    }

    /// Adds the Idempotency workload to some of the plans that convert their streams.
    pub(super) fn with_converted_keys(mut self) -> Self {
        if self.feature_generator(0.5).is_some() {
            self.workloads.push((Workload::Idempotency, StreamKind::Regional));
            self.features = Some(FeatureOptions::default());
        }
        self
    }

    /// Replaces the first workload of some plans with one that uses the features.
    pub(super) fn add_features(&mut self) {
        use Deletion::{Expiry, ShortWindow, Trim};
        use Workload::{Events, Group, Idempotency, Queue, Retention};
        let Some(random) = &mut self.feature_generator(0.3) else { return };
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
        let filters = needs_filters || random.random_bool(0.5);
        let has_short_window = first == Idempotency && !delivery_times && random.random_bool(0.6);
        self.features = Some(FeatureOptions {
            filters,
            delivery_times,
            deletion: deletion
                .filter(|_| first == Idempotency || delivery_times)
                .or(has_short_window.then_some(ShortWindow)),
            filter_change: filters && self.runs(Group) && random.random_bool(0.6),
            kafka_jobs: delivery_times && random.random_bool(0.5),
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
            (self.filter_change, "filter change"),
            (self.kafka_jobs, "Kafka jobs"),
            (self.filters, "filters"),
            (self.delivery_times, "delivery times"),
        ];
        options.iter().filter(|(is_on, _)| *is_on).try_for_each(|(_, option)| write!(f, ", {option}"))?;
        f.write_str(self.deletion.map_or("", |deletion| match deletion {
            Deletion::Compaction => ", compacted",
            Deletion::Trim => ", trimmed",
            Deletion::Expiry => ", expired",
            Deletion::ShortWindow => ", short window",
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_combine_each_feature_with_each_kind_of_change() {
        let plans = Plan::sample(FIRST_FEATURE_SEED, 1000, |plan| plan.features.is_some());
        let assert_combined = |features: &[&str], changes: &[&str]| {
            for feature in features {
                for change in changes {
                    let has_both = |plan: &Plan| plan.mentions(feature) && plan.mentions(change);
                    assert!(plans.iter().any(has_both), "{feature} with {change}");
                }
            }
        };
        let features =
            ["Idempotency", "filters", "delivery times", "Kafka jobs", "filter change", "short window"];
        assert_combined(&features, &["survives", "ForcedFailover", "AddPartitions", "move Shards"]);
        assert_combined(&features[..4], &["compacted", "trimmed", "expired"]);
        assert_combined(&["Idempotency"], &["last to Home", "last to Ordered", "last to Survival"]);
    }
}
