//! Plans in which nodes have zones. The scenario in `zones.rs` takes the place of their steps.

use std::fmt;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::{Action, Plan, StreamKind, pick};

/// Lower seeds have no zones, because tests depend on their plans.
const FIRST_ZONE_SEED: u64 = 130_000;
const SEEDS_PER_ZONE_PLAN: u64 = 13;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ZoneOptions {
    /// One letter for each node of a region: its first zone.
    pub layout: String,
    /// Whether the nodes get their zones in a rolling restart, instead of at bootstrap.
    pub is_set_late: bool,
    /// Whether an outage lasts longer than `placement.grace`, so that the zone's replicas are replaced.
    pub has_short_grace: bool,
    /// Whether two nodes exchange their zones after the first outage.
    pub relabels: bool,
    /// The fault of each outage, and whether it strikes while a replica moves within the zone.
    pub outages: Vec<(Action, bool)>,
}

impl ZoneOptions {
    /// Turns the plans of some seeds into plans with zones. `plan` must have no steps yet.
    pub(super) fn pick_plan(plan: &Plan) -> Option<Plan> {
        if plan.seed < FIRST_ZONE_SEED || !plan.seed.is_multiple_of(SEEDS_PER_ZONE_PLAN) {
            return None;
        }
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(plan.seed);
        let (regions, layout) = pick(
            random,
            &[(1, "aabbcc"), (1, "aabbcc"), (1, "aaabc"), (1, "aabc"), (1, "aabcd"), (2, "aabbc")],
        );
        let faults = [Action::Kill, Action::PowerLoss, Action::Isolate];
        let options = Self {
            layout: layout.into(),
            is_set_late: random.random_bool(0.6),
            has_short_grace: random.random_bool(0.5),
            relabels: random.random_bool(0.3),
            outages: [true, false].map(|during_move| (pick(random, &faults), during_move)).into(),
        };
        let kind = pick(random, &[StreamKind::Regional, StreamKind::Home]);
        Some(Plan {
            regions,
            nodes_per_region: layout.len(),
            witness: false,
            shards_per_region: 4,
            resolution_ms: 10,
            min_regions: plan.min_regions.min(regions),
            automatic_failover: false,
            workloads: plan.workloads.iter().take(2).map(|(workload, _)| (*workload, kind)).collect(),
            zones: Some(options),
            ..plan.clone()
        })
    }

    pub(super) fn validate(&self, plan: &Plan) -> Result<(), String> {
        if self.layout.len() != plan.nodes_per_region
            || !self.layout.bytes().all(|zone| zone.is_ascii_lowercase())
        {
            return Err("zones.layout needs one lower-case letter for each node of a region".into());
        }
        if !plan.steps.is_empty() && !self.outages.is_empty() {
            return Err("a plan with zone outages cannot have steps".into());
        }
        Ok(())
    }

    /// The zone with which a node is bootstrapped. `number` counts from 1.
    pub fn initial_zone(&self, number: usize) -> Option<char> {
        self.layout.chars().nth(number - 1).filter(|_| !self.is_set_late)
    }
}

impl fmt::Display for ZoneOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "zones {}", self.layout)?;
        let options = [
            (self.is_set_late, "set late"),
            (self.has_short_grace, "short grace"),
            (self.relabels, "relabelled"),
        ];
        options.iter().filter(|(is_on, _)| *is_on).try_for_each(|(_, option)| write!(f, ", {option}"))
    }
}
