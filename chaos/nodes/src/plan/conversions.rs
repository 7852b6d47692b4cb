//! The plans that convert their workloads' streams to other kinds, and crash a region between two steps.

use std::fmt;

use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use serde::{Deserialize, Serialize};

use super::tiering::TieringOptions;
use super::{Action, Plan, StreamKind, Workload, pick};

/// Lower seeds convert nothing, because tests depend on their plans.
const FIRST_CONVERTING_SEED: u64 = 700_000;
const SEEDS_PER_CONVERTING_PLAN: u64 = 7;
/// The steps that a node logs during a conversion.
const STEPS: [&str; 5] = ["begun", "fenced", "mirrored", "prepared", "ended"];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Conversions {
    /// The streams' first home.
    pub home: String,
    /// The first meets the plan's steps, unless it adopts `--survive region`. The others follow them, because a long
    /// outage would force the move of a home that has automatic failover, and that may change the order.
    pub sequence: Vec<Conversion>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Conversion {
    pub to: Target,
    pub crash: Option<Crash>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    Home,
    Ordered,
    /// `tenant update --survive region --convert-streams`. Comes last.
    Survival,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Crash {
    pub after_step: String,
    /// The region that crashes, or else the one that has logged the step.
    pub region: Option<String>,
    pub loses_power: bool,
    pub for_ms: u64,
}

impl Plan {
    pub(super) fn is_converting_seed(&self) -> bool {
        self.seed >= FIRST_CONVERTING_SEED
            && self.seed.is_multiple_of(SEEDS_PER_CONVERTING_PLAN)
            && self.can_survive()
    }

    pub(super) fn with_conversions(mut self, random: &mut Xoshiro256PlusPlus) -> Self {
        let others = self.workloads.iter().map(|(workload, _)| *workload);
        let others = others.filter(|workload| matches!(workload, Workload::Group | Workload::Queue));
        self.workloads = [Workload::Conversion]
            .into_iter()
            .chain(others)
            .map(|workload| (workload, StreamKind::Regional))
            .collect();
        let has_faults = random.random_bool(0.4);
        self.steps.retain(|step| has_faults && !step.action.is_move() && step.action != Action::Corrupt);
        (self.lagging_shard, self.automatic_failover) = (false, false);
        self.tiering = TieringOptions::pick(&self)
            .filter(|_| random.random_bool(0.4))
            .map(|options| TieringOptions { faults: Vec::new(), scenario: None, ..options });

        let mut to = pick(random, &[Target::Home, Target::Home, Target::Ordered, Target::Survival]);
        let count = if to == Target::Survival { 1 } else { pick(random, &[1, 3, 3, 1 + 2 * STEPS.len()]) };
        let (first_step, mut sequence) = (random.random_range(0..STEPS.len()), Vec::new());
        for index in 0..count {
            // The number of steps is odd, so the longest sequence has a crash after each step in both directions.
            let crash = Crash {
                after_step: STEPS[(first_step + index) % STEPS.len()].to_owned(),
                region: random.random_bool(0.3).then(|| pick(random, self.region_names()).to_owned()),
                loses_power: random.random_bool(0.5),
                for_ms: if index == 0 { pick(random, &[0, 0, 4_000, 15_000]) } else { 0 },
            };
            sequence.push(Conversion { to, crash: Some(crash) });
            to = if to == Target::Home { Target::Ordered } else { Target::Home };
        }
        if sequence[0].to != Target::Survival && random.random_bool(0.4) {
            sequence.push(Conversion { to: Target::Survival, crash: None });
        }
        self.conversions = Some(Conversions { home: pick(random, self.region_names()).to_owned(), sequence });
        self
    }

    /// Whether the last conversion leaves each stream with a home.
    pub fn converts_to_home(&self) -> bool {
        let last = self.conversions.as_ref().and_then(|all| all.sequence.last());
        last.is_some_and(|conversion| conversion.to != Target::Ordered)
    }

    pub fn adopts_survival(&self) -> bool {
        self.conversions
            .iter()
            .flat_map(|all| &all.sequence)
            .any(|conversion| conversion.to == Target::Survival)
    }

    pub(super) fn validate_conversions(&self) -> Result<(), &'static str> {
        let is_valid = self.conversions.as_ref().map_or(!self.runs(Workload::Conversion), |conversions| {
            self.can_survive()
                && !self.survives
                && self.region_names().contains(&conversions.home.as_str())
                && !conversions.sequence.is_empty()
        });
        is_valid.then_some(()).ok_or(
            "conversions need a home among the plan's regions, a sequence, and three regions or a witness, and exclude \
             survives; the Conversion workload needs them",
        )
    }
}

impl fmt::Display for Conversions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} conversions in {}", self.sequence.len(), self.home)?;
        let Some((first, last)) = self.sequence.first().zip(self.sequence.last()) else { return Ok(()) };
        write!(f, ", first to {:?}", first.to)?;
        first.crash.iter().try_for_each(|crash| write!(f, " crashing once {}", crash.after_step))?;
        write!(f, ", last to {:?}", last.to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_crash_an_ordinary_stream_after_every_step() {
        let plans = Plan::sample(FIRST_CONVERTING_SEED, 300, |plan| plan.conversions.is_some());
        for to in [Target::Home, Target::Ordered, Target::Survival] {
            for step in STEPS {
                let text = format!("first to {to:?} crashing once {step}");
                assert!(plans.iter().any(|plan| plan.mentions(&text)), "{text}");
            }
        }
    }
}
