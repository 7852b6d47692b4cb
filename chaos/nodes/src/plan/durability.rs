//! The plans that run [`Workload::Durability`], and lose a region permanently.

use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;

use super::{Action, Plan, REGION_NAMES, Step, StreamKind, Workload, pick};

/// Lower seeds do not run the workload, because tests depend on their plans.
const FIRST_DURABILITY_SEED: u64 = 2_000_000;
/// Lower seeds run it only on ordinary streams.
const FIRST_SEED_WITH_A_HOME: u64 = 2_100_000;
const SEEDS_PER_DURABILITY_PLAN: u64 = 19;
const SEEDS_PER_LABELLED_PLAN: u64 = 4;
/// Leaves time for the links to recover from the earlier faults, and for the retries to succeed.
const LOSS_AT_MS: u64 = 18_000;

/// Whether the other workloads of a seed run with the label too.
pub(super) fn has_timeout_label(seed: u64) -> bool {
    seed >= FIRST_DURABILITY_SEED && seed.is_multiple_of(SEEDS_PER_LABELLED_PLAN)
}

impl Plan {
    pub(super) fn is_durability_seed(&self) -> bool {
        self.seed >= FIRST_DURABILITY_SEED
            && self.seed.is_multiple_of(SEEDS_PER_DURABILITY_PLAN)
            && self.can_survive()
    }

    /// Replaces the workloads and the steps, and keeps the topology.
    pub(super) fn with_durability(self, random: &mut Xoshiro256PlusPlus) -> Self {
        use Action::{Isolate, Kill, LoseRegion, LoseResponses, Pause, PowerLoss, ResetConnections};
        let isolation = Step {
            round: 0,
            at_ms: random.random_range(1000..3000),
            after_confirmation: false,
            during_takeover: false,
            // Outlasts the timeouts of the workload's clients.
            for_ms: random.random_range(5000..7000),
            action: Isolate,
            region: REGION_NAMES[0].into(),
            node: None,
            other_region: REGION_NAMES[1].into(),
        };
        let fault = Step {
            at_ms: random.random_range(2000..8000),
            for_ms: random.random_range(500..3000),
            action: pick(random, &[Kill, PowerLoss, Pause, LoseResponses, ResetConnections]),
            region: pick(random, self.region_names()).into(),
            ..isolation.clone()
        };
        let loss = Step { at_ms: LOSS_AT_MS, action: LoseRegion, ..isolation.clone() };
        let kind = match self.seed >= FIRST_SEED_WITH_A_HOME {
            true => {
                pick(random, &[StreamKind::Regional, StreamKind::Home, StreamKind::Home, StreamKind::Ordered])
            }
            false => StreamKind::Regional,
        };
        Self {
            resolution_ms: 10,
            min_regions: 2,
            timeout_label: true,
            automatic_failover: self.automatic_failover && kind == StreamKind::Home,
            workloads: vec![(Workload::Durability, kind)],
            steps: vec![isolation, fault, loss],
            ..self
        }
    }

    pub(super) fn validate_durability(&self) -> Result<(), &'static str> {
        let is_valid = self.workloads.len() == 1
            && self.min_regions == 2
            && self.steps.iter().filter(|step| step.action == Action::LoseRegion).count() <= 1;
        if self.runs(Workload::Durability) && !is_valid {
            return Err("Durability runs alone, with min_regions 2 and at most one LoseRegion");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_lose_one_of_two_or_three_regions() {
        let plans = Plan::sample(FIRST_DURABILITY_SEED, 100, |plan| plan.runs(Workload::Durability));
        for topology in ["2 x 1", "3 x 1"] {
            assert!(
                plans.iter().any(|plan| plan.mentions(topology) && plan.has(Action::LoseRegion)),
                "{topology}"
            );
        }
    }
}
