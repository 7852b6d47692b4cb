//! The plan of one run. A seed picks the topology, the workloads and a few kinds of action (swarm testing).

pub mod balancing;
pub mod conversions;
mod durability;
pub mod features;
pub mod moves;
pub mod storage;
mod survival;
pub mod tiering;
pub mod zones;

use std::fmt;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use self::storage::StorageOptions;
use self::tiering::TieringOptions;
use self::zones::ZoneOptions;

pub const WITNESS_REGION: &str = "witness";
pub const REGION_NAMES: [&str; 10] = ["us", "eu", "ap", "sa", "af", "au", "ca", "in", "jp", "uk"];
/// Steps start within this time, unless they run in rounds. Workloads run for at least as long.
pub const FAULT_PERIOD_MS: u64 = 15_000;
/// Lower seeds do not run [`Workload::Compaction`], because tests depend on their plans.
const FIRST_COMPACTION_SEED: u64 = 84_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Also decides thread scheduling, latencies and all random choices of nodes and clients.
    pub seed: u64,
    pub regions: usize,
    pub nodes_per_region: usize,
    pub witness: bool,
    pub shards_per_region: u32,
    pub round_trip_ms: u64,
    /// Timers and packets between regions are delayed to a multiple of this.
    pub resolution_ms: u64,
    /// With authentication, the workloads alternate between two tenants.
    pub authentication: bool,
    /// The `--min-regions` of the workloads' streams.
    pub min_regions: usize,
    pub automatic_failover: bool,
    /// Whether the bank makes the mirrors of one of the first region's shards lag behind the others.
    #[serde(default)]
    pub lagging_shard: bool,
    /// Whether global queues have `--majority-lease`.
    #[serde(default)]
    pub majority_lease: bool,
    /// Whether the tenants have `--survive region`. The steps then run in rounds, and can name roles instead of regions.
    #[serde(default)]
    pub survives: bool,
    /// The tenants' `--prefer-regions`.
    #[serde(default)]
    pub preferred_regions: Vec<String>,
    /// Whether the faults begin while the first region balances itself.
    #[serde(default)]
    pub balancing: bool,
    #[serde(default)]
    pub storage: StorageOptions,
    /// Gives each region a bucket, and the workloads' streams a local retention.
    pub tiering: Option<TieringOptions>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<ZoneOptions>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversions: Option<conversions::Conversions>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<moves::StreamMove>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub features: Option<features::FeatureOptions>,
    /// Whether the workloads' streams have the label `meridian.on-regions-timeout=fail`.
    #[serde(default)]
    pub timeout_label: bool,
    /// A plan without workloads measures the idle cluster.
    pub workloads: Vec<(Workload, StreamKind)>,
    pub steps: Vec<Step>,
    /// The name of a deliberate bug. A seed never sets it.
    pub mutant: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Workload {
    Events,
    Group,
    Queue,
    Bank,
    Retention,
    Backup,
    Regions,
    DryRuns,
    ErrorTexts,
    Compaction,
    Conversion,
    Restriction,
    Idempotency,
    Durability,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamKind {
    Regional,
    Home,
    Ordered,
}

/// A step undoes its own fault or comes last, so any subset of a plan's steps is a valid plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// Consecutive steps with the same number form a round, which starts after the previous one has ended.
    #[serde(default)]
    pub round: u32,
    /// Counted from the start of the round. The first starts when all workloads are prepared.
    pub at_ms: u64,
    /// Delays the step until the server next confirms a write.
    pub after_confirmation: bool,
    /// Delays the step until its region is taking over a tenant.
    #[serde(default)]
    pub during_takeover: bool,
    /// How long the fault lasts.
    pub for_ms: u64,
    pub action: Action,
    pub region: String,
    /// One node of the region, counted from 1, or else all of them.
    pub node: Option<usize>,
    /// The other end of a link, or the new home.
    pub other_region: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Kill,
    PowerLoss,
    Terminate,
    Pause,
    /// Cuts the nodes off from all other nodes, but not from clients.
    Isolate,
    OneWayPartition,
    /// Requests arrive, but their responses are held up, and then lost in a reset.
    LoseResponses,
    SlowLinks,
    ResetConnections,
    ClockJump,
    FullDisk,
    /// Kills the nodes, and damages the disk of one of them.
    Corrupt,
    AddPartitions,
    /// The server forces it if the old home is unreachable.
    PlannedFailover,
    ForcedFailover,
    PauseLink,
    LimitLink,
    /// A planned move with `tenant update --home`.
    MoveTenant,
    Failback,
    /// Repeatedly cuts the nodes off from the other region, or from all other nodes.
    FlapLinks,
    /// Stops the region for good, unless it is the home of a tenant that is out of sync. Without `survives`, the
    /// region first runs for `for_ms` while its packets reach no other region.
    LoseRegion,
    SurviveRegion,
    SurviveNone,
}

impl Action {
    /// The actions of any plan. Changing this list changes the plans of all seeds.
    #[rustfmt::skip]
    const GENERAL: [Self; 17] = [
        Self::Kill, Self::PowerLoss, Self::Terminate, Self::Pause, Self::Isolate, Self::OneWayPartition,
        Self::LoseResponses, Self::SlowLinks, Self::ResetConnections, Self::ClockJump, Self::FullDisk, Self::Corrupt,
        Self::AddPartitions, Self::PlannedFailover, Self::ForcedFailover, Self::PauseLink, Self::LimitLink,
    ];
    /// The actions that only surviving plans have. [`Workload::Durability`] also uses `LoseRegion`.
    const SURVIVAL: [Self; 6] = [
        Self::MoveTenant,
        Self::Failback,
        Self::FlapLinks,
        Self::LoseRegion,
        Self::SurviveRegion,
        Self::SurviveNone,
    ];

    pub fn all() -> impl Iterator<Item = Self> {
        Self::GENERAL.into_iter().chain(Self::SURVIVAL)
    }

    fn is_move(self) -> bool {
        self.is_failover() || matches!(self, Self::MoveTenant | Self::Failback)
    }

    pub fn is_failover(self) -> bool {
        matches!(self, Self::PlannedFailover | Self::ForcedFailover)
    }

    fn stops_mirroring(self) -> bool {
        use Action::*;
        matches!(self, Kill | PowerLoss | Pause | Isolate | OneWayPartition | PauseLink)
    }

    fn needs_two_regions(self) -> bool {
        self.is_move() || matches!(self, Self::PauseLink | Self::LimitLink)
    }
}

fn pick<T: Copy>(random: &mut Xoshiro256PlusPlus, choices: &[T]) -> T {
    *choices.choose(random).expect("there is a choice")
}

impl Plan {
    pub fn from_seed(seed: u64) -> Self {
        let random = &mut Xoshiro256PlusPlus::seed_from_u64(!seed);
        // A run's cost grows with its nodes, so most runs have three.
        let (regions, nodes_per_region) = match random.random_range(0..20) {
            0..9 => (3, 1),
            9..13 => (1, 3),
            13..17 => (2, 1),
            17..19 => (1, random.random_range(4..=6)),
            _ => pick(random, &[(5, 1), (2, 3), (3, 3)]),
        };
        let witness = regions == 2 && random.random_bool(0.7);
        let survives_a_region = regions >= 3 || witness;
        let kinds =
            [StreamKind::Regional, StreamKind::Home, StreamKind::Home, StreamKind::Home, StreamKind::Ordered];
        let kinds = &kinds[..if survives_a_region {
            5
        } else if regions > 1 {
            4
        } else {
            2
        }];
        let workloads = {
            use Workload::*;
            [
                Events, Events, Events, Group, Group, Queue, Queue, Queue, Queue, Bank, Bank, Bank, Bank,
                Retention, Backup,
            ]
        };
        let mut plan = Self {
            seed,
            regions,
            nodes_per_region,
            witness,
            shards_per_region: pick(random, &[1, 2, 4]),
            round_trip_ms: pick(random, &[10, 80, 200]),
            authentication: random.random_bool(0.25),
            min_regions: pick(random, &[1, 2]).min(regions),
            automatic_failover: survives_a_region && random.random_bool(0.5),
            workloads: (0..pick(random, &[1, 2, 3, 3]))
                .map(|_| (pick(random, &workloads), pick(random, kinds)))
                .collect(),
            steps: Vec::new(),
            resolution_ms: 0,
            lagging_shard: false,
            majority_lease: false,
            survives: false,
            balancing: false,
            preferred_regions: Vec::new(),
            storage: StorageOptions::default(),
            tiering: None,
            zones: None,
            conversions: None,
            moves: Vec::new(),
            features: None,
            timeout_label: durability::has_timeout_label(seed),
            mutant: None,
        };
        if let Some(zoned) = ZoneOptions::pick_plan(&plan) {
            return zoned;
        }
        if plan.is_durability_seed() {
            return plan.with_durability(random);
        }
        if matches!(regions, 2 | 3) && random.random_bool(0.1) {
            plan.workloads.push((Workload::Regions, StreamKind::Regional));
        }
        plan.add_steps(random);
        plan.resolution_ms = pick(random, &[1, 10, 25, 25]);
        if witness && random.random_bool(0.5) {
            let action = pick(random, &[Action::PowerLoss, Action::Terminate, Action::Isolate]);
            let (at_ms, region) = (random.random_range(0..FAULT_PERIOD_MS), WITNESS_REGION.into());
            plan.steps.push(Step { at_ms, action, region, node: None, ..plan.steps[0].clone() });
        }
        if regions == 1 && random.random_bool(0.15) {
            plan.crash_single_node_repeatedly(random);
        }
        // The lag would also hold up other workloads, and writes that wait for a second region.
        plan.lagging_shard = plan.workloads == [(Workload::Bank, StreamKind::Home)]
            && plan.min_regions == 1
            && plan.shards_per_region > 1
            && plan.steps.iter().any(|step| step.action.is_failover())
            && random.random_bool(0.8);
        if plan.is_converting_seed() {
            return plan.with_conversions(random).with_converted_keys().with_moves();
        }
        plan.add_features();
        if seed % 5 >= 3 && plan.can_survive() {
            plan.add_survival(random);
        }
        if seed >= FIRST_COMPACTION_SEED && seed.is_multiple_of(3) && !plan.lagging_shard {
            let compaction = (Workload::Compaction, plan.workloads[0].1);
            // Mutants need plans with one workload.
            if plan.workloads.len() == 1 {
                plan.workloads.clear();
            }
            plan.workloads.push(compaction);
        }
        plan.majority_lease = seed % 5 == 2 && plan.can_survive() && plan.runs(Workload::Queue);
        plan.storage = StorageOptions::pick(&plan);
        plan.tiering = TieringOptions::pick(&plan);
        balancing::add_to_plan(&mut plan);
        // These come last and use no random choice, so that they do not change the rest of the plan. Mutants need
        // the plans with one workload.
        if plan.workloads.len() > 1 && plan.runs(Workload::Queue) && plan.can_restrict_regions() {
            plan.workloads.extend(
                [Workload::DryRuns, Workload::ErrorTexts].map(|workload| (workload, StreamKind::Regional)),
            );
        }
        plan.with_moves()
    }

    /// Returns the first `count` wanted plans from `first_seed`, and checks that they are valid.
    #[cfg(test)]
    fn sample(first_seed: u64, count: usize, is_wanted: fn(&Self) -> bool) -> Vec<Self> {
        let plans = (first_seed..).map(Self::from_seed).filter(is_wanted).take(count);
        plans.inspect(|plan| plan.validate().unwrap()).collect()
    }

    /// A restricted stream needs its regions to return intact, and a backup of the cluster would include it.
    fn can_restrict_regions(&self) -> bool {
        self.regions > 1
            && !self.survives
            && !self.has(Action::Corrupt)
            && !self.runs(Workload::Backup)
            && !self.storage.backs_up_bank
    }

    /// Replicas hide most faults of recovery, because one of them usually has the whole last write.
    fn crash_single_node_repeatedly(&mut self, random: &mut Xoshiro256PlusPlus) {
        let (action, for_ms) = (Action::PowerLoss, random.random_range(100..500));
        let crash = Step { action, for_ms, node: None, after_confirmation: true, ..self.steps[0].clone() };
        let times = (crash.at_ms..FAULT_PERIOD_MS).step_by(random.random_range(1500..2500));
        self.steps = times.map(|at_ms| Step { at_ms, ..crash.clone() }).collect();
        self.nodes_per_region = 1;
    }

    fn add_steps(&mut self, random: &mut Xoshiro256PlusPlus) {
        use Action::*;
        let possible = Action::GENERAL.into_iter().filter(|&action| {
            (self.regions > 1 || !action.needs_two_regions())
                && (self.nodes_per_region >= 3 || action != Corrupt)
        });
        let possible: Vec<_> = possible.collect();
        // Outages between regions, and crashes and damage within one, are the hardest cases, and get more runs.
        let hard = if self.regions > 1 {
            [Kill, Isolate, Isolate, PauseLink, PauseLink]
        } else {
            [Corrupt, Corrupt, Corrupt, PowerLoss, Isolate]
        };
        let mut opening = random.random_bool(0.8).then(|| pick(random, &hard));
        let mut actions = Vec::from_iter(opening);
        actions.extend(
            (0..random.random_range(usize::from(actions.is_empty())..=3)).map(|_| pick(random, &possible)),
        );
        // Nothing is promised if several replicas are damaged.
        let mut may_corrupt = true;
        let failover = (self.regions > 1 && random.random_bool(0.9))
            .then(|| pick(random, &[PlannedFailover, ForcedFailover]));
        let (mut at_ms, mut home) = (random.random_range(1000..4000), 0);
        while at_ms < FAULT_PERIOD_MS {
            let is_opening = opening.is_some();
            let mut action = opening.take().unwrap_or_else(|| pick(random, &actions));
            if action == Corrupt && !std::mem::take(&mut may_corrupt) {
                action = Kill;
            }
            let strikes_home = is_opening || action.is_failover() || random.random_bool(0.6);
            let region = if strikes_home { home } else { random.random_range(0..self.regions) };
            let other_region = (region + random.random_range(1..self.regions.max(2))) % self.regions;
            let strikes_one_node = !is_opening
                && self.nodes_per_region > 1
                && !action.needs_two_regions()
                && random.random_bool(0.4);
            let failover = failover.filter(|_| region == home && action.stops_mirroring());
            // Failovers and elections take several seconds, and some outages must outlast them.
            let longest_ms = if is_opening && self.regions > 1 {
                24_000
            } else if is_opening {
                12_000
            } else {
                pick(random, &[1_000, 6_000, 18_000])
            };
            let step = Step {
                round: 0,
                at_ms,
                during_takeover: false,
                after_confirmation: !action.needs_two_regions() && random.random_bool(0.6),
                for_ms: random.random_range(longest_ms / 2..longest_ms),
                action,
                region: REGION_NAMES[region].into(),
                node: strikes_one_node.then(|| random.random_range(1..=self.nodes_per_region)),
                other_region: REGION_NAMES[other_region].into(),
            };
            self.steps.push(step.clone());
            if random.random_bool(0.1) {
                self.steps.push(Step { action: AddPartitions, ..step.clone() });
            }
            if action == PauseLink {
                self.pause_detours(&step, random);
            }
            if let Some(action) = failover {
                at_ms += random.random_range(0..step.for_ms / 4);
                self.steps.push(Step { at_ms, action, node: None, after_confirmation: false, ..step });
                at_ms += pick(random, &[0, step.for_ms / 2]);
            }
            if action.is_failover() || failover.is_some() {
                home = other_region;
            }
            at_ms += pick(random, &[2, 30, 60, 90]) * random.random_range(0..100);
        }
    }

    /// May also pause the other links from the step's source, or those to its destination.
    fn pause_detours(&mut self, step: &Step, random: &mut Xoshiro256PlusPlus) {
        let Some(is_outbound) = pick(random, &[None, Some(true), Some(false)]) else { return };
        for &third in
            self.region_names().iter().filter(|&&name| name != step.region && name != step.other_region)
        {
            let mut pause = step.clone();
            *(if is_outbound { &mut pause.other_region } else { &mut pause.region }) = third.into();
            self.steps.push(pause);
        }
    }

    pub fn has(&self, action: Action) -> bool {
        self.steps.iter().any(|step| step.action == action)
    }

    pub fn runs(&self, workload: Workload) -> bool {
        self.workloads.iter().any(|(other, _)| *other == workload)
    }

    pub fn mentions(&self, text: &str) -> bool {
        let heading = self.to_string();
        let (_seed, settings) = heading.split_once(':').expect("the heading starts with the seed");
        settings.contains(text)
            || self.steps.iter().any(|step| step.to_string().contains(text))
            || self
                .tiering
                .iter()
                .flat_map(|options| &options.faults)
                .any(|step| step.to_string().contains(text))
    }

    pub fn region_names(&self) -> &'static [&'static str] {
        &REGION_NAMES[..self.regions]
    }

    /// Checks a plan that may have been edited by hand.
    pub fn validate(&self) -> Result<(), String> {
        let longest_ms = self.steps.iter().map(|step| step.at_ms.saturating_add(step.for_ms)).max();
        for (field, value, range) in [
            ("regions", self.regions as u64, 1..=10),
            ("nodes_per_region", self.nodes_per_region as u64, 1..=9),
            ("shards_per_region", self.shards_per_region.into(), 1..=64),
            ("min_regions", self.min_regions as u64, 1..=self.regions as u64),
            ("round_trip_ms", self.round_trip_ms, 0..=2_000),
            ("resolution_ms", self.resolution_ms, 0..=50),
            (
                "the number of workloads",
                self.workloads.len() as u64,
                u64::from(self.authentication || !self.steps.is_empty())..=16,
            ),
            ("a step's at_ms plus for_ms", longest_ms.unwrap_or(0), 0..=300_000),
        ] {
            if !range.contains(&value) {
                return Err(format!("{field} is {value}, but must be {} to {}", range.start(), range.end()));
            }
        }
        let changes: Vec<_> =
            self.workloads.iter().filter(|(workload, _)| *workload == Workload::Regions).collect();
        if !matches!((&changes[..], self.regions), ([], _) | ([(_, StreamKind::Regional)], 2..)) {
            return Err(
                "the Regions workload runs once, on a Regional stream, with two or more regions".into()
            );
        }
        if (self.runs(Workload::DryRuns) || self.runs(Workload::ErrorTexts)) && !self.can_restrict_regions() {
            return Err(
                "DryRuns and ErrorTexts need several regions, and exclude survives, Corrupt and backups"
                    .into(),
            );
        }
        if self.workloads.iter().filter(|(workload, _)| *workload == Workload::Compaction).count() > 1 {
            return Err("the Compaction workload runs at most once".into());
        }
        self.validate_conversions()?;
        self.validate_durability()?;
        self.validate_moves()?;
        self.validate_survival()?;
        self.storage.validate(self)?;
        self.zones.iter().try_for_each(|options| options.validate(self))?;
        self.tiering.iter().try_for_each(|options| options.validate(self))?;
        let exists = |step: &&Step| {
            let has_region = |name: &str| {
                self.region_names().contains(&name) || (self.survives && survival::ROLES.contains(&name))
            };
            let is_witness = self.witness && step.region == WITNESS_REGION && step.action != Action::Corrupt;
            (has_region(&step.region) || is_witness)
                && has_region(&step.other_region)
                && step.node.is_none_or(|node| (1..=self.nodes_per_region).contains(&node))
        };
        match self.steps.iter().find(|step| !exists(step)) {
            Some(step) => Err(format!(
                "the step \"{step}\" has a region, other_region or node that the plan does not have"
            )),
            None => Ok(()),
        }
    }

    /// Removes bucket faults, workloads and steps, one at a time, for as long as the plan still fails.
    pub fn shrink<E>(mut self, mut fails: impl FnMut(&Self) -> Result<bool, E>) -> Result<Self, E> {
        let size = |plan: &Self| {
            plan.steps.len()
                + plan.workloads.len()
                + plan.tiering.as_ref().map_or(0, |options| options.faults.len())
        };
        loop {
            let size_before = size(&self);
            for index in (0..size_before).rev() {
                let mut smaller = self.clone();
                match (index.checked_sub(self.steps.len()), &mut smaller.tiering) {
                    (Some(index), Some(options)) if index >= self.workloads.len() => {
                        options.faults.remove(index - self.workloads.len());
                    }
                    (Some(index), _) => _ = smaller.workloads.remove(index),
                    (None, _) => _ = smaller.steps.remove(index),
                }
                if !smaller.workloads.is_empty() && fails(&smaller)? {
                    self = smaller;
                }
            }
            if size(&self) == size_before {
                return Ok(self);
            }
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, regions, nodes_per_region, min_regions, round_trip_ms, .. } = self;
        write!(
            f,
            "seed {seed}: {regions} x {nodes_per_region} nodes, {round_trip_ms} ms apart, min-regions {min_regions}"
        )?;
        let options = [
            (self.witness, "witness"),
            (self.automatic_failover, "automatic failover"),
            (self.authentication, "authentication"),
            (self.lagging_shard, "lagging shard"),
            (self.majority_lease, "majority lease"),
            (self.survives, "survives"),
            (self.balancing, "balancing"),
            (self.has_only_moves(), "only moves"),
            (self.timeout_label, "timeout label"),
        ];
        options
            .into_iter()
            .chain(self.storage.labels())
            .filter(|(is_on, _)| *is_on)
            .try_for_each(|(_, option)| write!(f, ", {option}"))?;
        self.tiering.iter().try_for_each(|options| write!(f, ", {options}"))?;
        self.zones.iter().try_for_each(|options| write!(f, ", {options}"))?;
        self.conversions.iter().try_for_each(|conversions| write!(f, ", {conversions}"))?;
        if !self.moves.is_empty() {
            write!(f, ", {} stream moves", self.moves.len())?;
        }
        self.moves.iter().try_for_each(|planned| write!(f, ", {planned}"))?;
        self.features.iter().try_for_each(|features| write!(f, ", {features}"))?;
        self.mutant.iter().try_for_each(|name| write!(f, ", mutant {name}"))?;
        self.workloads.iter().try_for_each(|(workload, kind)| write!(f, ", {workload:?} on {kind:?}"))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.action)?;
        if matches!(self.action, Action::AddPartitions | Action::SurviveRegion | Action::SurviveNone) {
            return Ok(());
        }
        write!(f, " {}", self.region)?;
        self.node.map_or(Ok(()), |node| write!(f, "-{node}"))?;
        if self.action.needs_two_regions() || self.action == Action::OneWayPartition {
            write!(f, " to {}", self.other_region)?;
        }
        if !self.action.is_move() && !matches!(self.action, Action::ResetConnections | Action::LoseRegion) {
            write!(f, " for {} ms", self.for_ms)?;
        }
        if self.during_takeover {
            write!(f, " during a takeover")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_give_valid_plans_with_every_action() {
        let plans: Vec<_> =
            (0..500).chain((FIRST_COMPACTION_SEED..).take(500)).map(Plan::from_seed).collect();
        plans.iter().for_each(|plan| plan.validate().unwrap());
        for action in Action::all() {
            assert!(plans.iter().any(|plan| plan.has(action)), "{action:?}");
        }
    }

    #[test]
    fn a_plan_file_needs_no_survival_fields() {
        let plan = Plan::from_seed(0);
        let json = serde_json::to_string(&plan).unwrap();
        let fields =
            [r#""survives":false,"preferred_regions":[],"#, r#""round":0,"#, r#""during_takeover":false,"#];
        assert!(fields.iter().all(|field| json.contains(field)), "{json}");
        let json = fields.iter().fold(json, |json, field| json.replace(field, ""));
        assert_eq!(serde_json::from_str::<Plan>(&json).unwrap(), plan);
    }

    #[test]
    fn shrinking_keeps_only_what_the_failure_needs() {
        let fails = |plan: &Plan| {
            plan.has(Action::Kill) && plan.has(Action::PlannedFailover) && !plan.workloads.is_empty()
        };
        let large = (0..)
            .map(Plan::from_seed)
            .find(|plan| fails(plan) && plan.steps.len() > 5 && plan.workloads.len() > 1);
        let small = large.unwrap().shrink(|plan| Ok::<_, ()>(fails(plan))).unwrap();
        assert!(fails(&small));
        assert_eq!((small.steps.len(), small.workloads.len()), (2, 1));
    }
}
