//! Turns a plan into one whose tenants have `--survive region`. Its steps run in rounds, most of which move the home.

use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom as _;

use super::Action::{self, *};
use super::{Plan, Step, StreamKind, WITNESS_REGION, Workload, pick};

const HOME: &str = "home";
/// The first preferred region that is not the home.
const SUCCESSOR: &str = "successor";
/// The next preferred region, or the successor if there are only two regions.
const BYSTANDER: &str = "bystander";
/// The home before the last move, or the successor until there is one.
const PREVIOUS: &str = "previous";
/// A step can name these instead of regions. They are resolved when its round starts.
pub const ROLES: [&str; 4] = [HOME, SUCCESSOR, BYSTANDER, PREVIOUS];

const OUTAGES: [Action; 5] = [Kill, PowerLoss, Pause, Isolate, Isolate];
/// Long enough for an automatic failover.
const LONG_OUTAGE_MS: Range<u64> = 6000..10_000;

/// The setting covers no ordinary streams.
fn needs_home_stream(workload: &(Workload, StreamKind)) -> bool {
    workload.1 == StreamKind::Regional
}

impl Plan {
    /// Whether the cluster can lose a region, and no workload needs an ordinary stream.
    pub(super) fn can_survive(&self) -> bool {
        (self.regions >= 3 || (self.regions == 2 && self.witness))
            && self.workloads.iter().all(|(workload, _)| *workload != Workload::Regions)
    }

    /// The setting starts on, unless the first step switches it on.
    pub fn survives_from_start(&self) -> bool {
        self.survives && !matches!(self.steps[..], [Step { action: SurviveRegion, .. }, ..])
    }

    pub fn survives_throughout(&self) -> bool {
        self.survives_from_start() && !self.has(SurviveNone)
    }

    pub fn rounds(&self) -> impl Iterator<Item = &[Step]> {
        self.steps.chunk_by(|a, b| a.round == b.round)
    }

    /// Returns the step with regions in place of its roles.
    pub fn resolve_roles(&self, step: &Step, home: &str, previous: Option<&str>) -> Step {
        let others: Vec<&str> =
            self.preferred_regions.iter().map(String::as_str).filter(|region| *region != home).collect();
        let [region, other_region] = [&step.region, &step.other_region].map(|name| {
            String::from(match name.as_str() {
                HOME => home,
                SUCCESSOR => others[0],
                BYSTANDER => others[1 % others.len()],
                PREVIOUS => previous.unwrap_or(others[0]),
                region => region,
            })
        });
        Step { region, other_region, ..step.clone() }
    }

    pub(super) fn validate_survival(&self) -> Result<(), &'static str> {
        if !self.survives {
            let needs_setting = |step: &Step| {
                let is_exempt = step.action == LoseRegion && self.runs(Workload::Durability);
                step.round > 0
                    || step.during_takeover
                    || (Action::SURVIVAL.contains(&step.action) && !is_exempt)
            };
            return match self.steps.iter().any(needs_setting) {
                true => Err("a step has a round, trigger or action that requires `survives`"),
                false => Ok(()),
            };
        }
        if !self.can_survive() || self.workloads.iter().any(needs_home_stream) {
            return Err("`survives` requires three regions or two and a witness, and no Regional stream");
        }
        let is_preferred = |name: &&str| self.preferred_regions.iter().any(|other| other == name);
        if self.preferred_regions.len() != self.regions || !self.region_names().iter().all(is_preferred) {
            return Err("preferred_regions must list each region once");
        }
        let is_misplaced =
            |step: &Step| self.has(SurviveNone) || self.rounds().last() != Some(std::slice::from_ref(step));
        if self.steps.iter().any(|step| step.action == LoseRegion && is_misplaced(step)) {
            return Err("LoseRegion must be the only step of the last round, in a plan without SurviveNone");
        }
        Ok(())
    }

    pub(super) fn add_survival(&mut self, random: &mut Xoshiro256PlusPlus) {
        // The tenant's setting must be enough by itself.
        (self.survives, self.min_regions, self.automatic_failover, self.lagging_shard) =
            (true, 1, false, false);
        for (_, kind) in self.workloads.iter_mut().filter(|workload| needs_home_stream(workload)) {
            *kind = StreamKind::Home;
        }
        self.preferred_regions = self.region_names().iter().map(|&name| name.to_owned()).collect();
        self.preferred_regions.shuffle(random);
        self.steps.clear();
        RoundBuilder { plan: self, random, round: 0, at_ms: 0 }.add_rounds();
    }
}

struct RoundBuilder<'a> {
    plan: &'a mut Plan,
    random: &'a mut Xoshiro256PlusPlus,
    round: u32,
    /// The time of the next step within the round.
    at_ms: u64,
}

impl RoundBuilder<'_> {
    fn add_rounds(&mut self) {
        // The losses that a damaged disk may cause would hide lost writes.
        let possible: Vec<_> = Action::GENERAL
            .into_iter()
            .filter(|&action| action != Corrupt && !action.is_failover())
            .collect();
        let extra_actions = [pick(self.random, &possible), pick(self.random, &possible)];
        let converts_streams = self.plan.workloads.iter().any(|(_, kind)| *kind == StreamKind::Ordered);
        if self.random.random_bool(if converts_streams { 0.5 } else { 0.12 }) {
            self.switch_on();
        }
        for _ in 0..self.random.random_range(6..=8) {
            self.add_move(&extra_actions);
        }
        match self.random.random_range(0..10) {
            0..3 => {
                self.start_round();
                let regions = pick(self.random, &[[HOME, SUCCESSOR], [HOME, SUCCESSOR], [SUCCESSOR, HOME]]);
                self.add(LoseRegion, regions).after_confirmation = true;
            }
            3 => self.switch_off(&extra_actions),
            _ => {}
        }
    }

    fn switch_on(&mut self) {
        self.start_round();
        self.operate(SurviveRegion, HOME);
        if self.random.random_bool(0.5) {
            self.wait(1..1500);
            let outage = pick(self.random, &OUTAGES);
            let regions = pick(self.random, &[[HOME, SUCCESSOR], [SUCCESSOR, HOME]]);
            self.fault(outage, regions, 200..4000).after_confirmation = false;
        }
    }

    fn add_move(&mut self, extra_actions: &[Action]) {
        self.start_round();
        if self.random.random_bool(0.3) {
            self.add_extra_fault(extra_actions);
        }
        let (outage, mut target) = (pick(self.random, &OUTAGES), pick(self.random, &[SUCCESSOR, BYSTANDER]));
        let mut may_fail_back = true;
        match self.random.random_range(0..20) {
            0..5 => {
                self.fault(outage, [HOME, SUCCESSOR], LONG_OUTAGE_MS);
                target = SUCCESSOR;
            }
            5..8 => {
                self.fault(outage, [HOME, target], 4000..7000);
                self.wait(300..1500);
                self.operate(ForcedFailover, target);
            }
            // The new home lacks writes that the old home has confirmed with a third region.
            8..10 => {
                let action = pick(self.random, &[OneWayPartition, PauseLink]);
                self.fault(action, [HOME, target], 3000..5000).after_confirmation = false;
                self.wait(500..1500);
                self.operate(ForcedFailover, target);
            }
            // If the silenced region leads the catalog, the home misses the move, but others still mirror its writes.
            10..13 => {
                let third = if self.plan.witness { WITNESS_REGION } else { BYSTANDER };
                let silenced = pick(self.random, &[SUCCESSOR, third]);
                self.fault(OneWayPartition, [silenced, HOME], 3000..5000).after_confirmation = false;
                self.operate(ForcedFailover, target);
            }
            13 => _ = self.fault(FlapLinks, [HOME, target], LONG_OUTAGE_MS),
            // The home fails after it has acknowledged writes alone, so not even a forced failover may replace it.
            14..16 if self.plan.regions == 2 => {
                let action = pick(self.random, &[Kill, Isolate, PauseLink]);
                let regions = if action == PauseLink { [HOME, SUCCESSOR] } else { [SUCCESSOR, HOME] };
                self.fault(action, regions, 7000..8000).after_confirmation = false;
                self.wait(4000..7000);
                self.fault(outage, [HOME, SUCCESSOR], LONG_OUTAGE_MS);
                self.wait(2000..4000);
                self.operate(ForcedFailover, SUCCESSOR);
                may_fail_back = false;
            }
            _ => {
                let action = pick(self.random, &[MoveTenant, MoveTenant, PlannedFailover, ForcedFailover]);
                self.operate(action, target);
                may_fail_back = action != MoveTenant;
            }
        }
        if self.random.random_bool(0.2) {
            let action = pick(self.random, &OUTAGES);
            let step = self.fault(action, [target, HOME], 200..4000);
            (step.during_takeover, step.after_confirmation) = (true, false);
        }
        if may_fail_back && self.random.random_bool(0.3) {
            self.start_round();
            self.operate(Failback, PREVIOUS);
        }
    }

    /// This comes last, because most checks must allow for forced moves from then on.
    fn switch_off(&mut self, extra_actions: &[Action]) {
        self.start_round();
        self.operate(SurviveNone, HOME);
        if self.random.random_bool(0.5) {
            self.start_round();
            self.fault(Isolate, [HOME, SUCCESSOR], LONG_OUTAGE_MS);
        }
        if self.random.random_bool(0.7) {
            self.start_round();
            self.add_extra_fault(extra_actions);
            self.operate(SurviveRegion, SUCCESSOR);
            self.add_move(extra_actions);
        }
    }

    fn add_extra_fault(&mut self, actions: &[Action]) {
        if self.plan.witness && self.random.random_bool(0.3) {
            let action = pick(self.random, &OUTAGES);
            self.fault(action, [WITNESS_REGION, HOME], 500..4000);
            return;
        }
        let action = pick(self.random, actions);
        let regions = pick(self.random, &[[HOME, SUCCESSOR], [SUCCESSOR, HOME], [BYSTANDER, HOME]]);
        let strikes_one_node = self.plan.nodes_per_region > 1 && !action.needs_two_regions();
        let node = strikes_one_node.then(|| self.random.random_range(1..=self.plan.nodes_per_region));
        self.fault(action, regions, 500..4000).node = node;
    }

    fn start_round(&mut self) {
        (self.round, self.at_ms) = (self.round + 1, 0);
        self.wait(300..2500);
    }

    fn wait(&mut self, milliseconds: Range<u64>) {
        self.at_ms += self.random.random_range(milliseconds);
    }

    fn fault(&mut self, action: Action, regions: [&str; 2], for_ms: Range<u64>) -> &mut Step {
        let timing = (self.random.random_range(for_ms), self.random.random_bool(0.6));
        let step = self.add(action, regions);
        (step.for_ms, step.after_confirmation) = timing;
        step
    }

    fn operate(&mut self, action: Action, target: &str) {
        self.add(action, [HOME, target]);
    }

    fn add(&mut self, action: Action, [region, other_region]: [&str; 2]) -> &mut Step {
        self.plan.steps.push(Step {
            round: self.round,
            at_ms: self.at_ms,
            after_confirmation: false,
            during_takeover: false,
            for_ms: 0,
            action,
            region: region.into(),
            node: None,
            other_region: other_region.into(),
        });
        self.plan.steps.last_mut().expect("a step was added")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_follow_the_home() {
        let mut plan = (0..).map(Plan::from_seed).find(|plan| plan.survives).unwrap();
        for (preferred, previous, expected) in [
            ("ap eu us", Some("us"), ["eu", "ap", "us", "us"]),
            ("eu us ap", None, ["eu", "us", "ap", "us"]),
            ("eu us", None, ["eu", "us", "us", "us"]),
        ] {
            plan.preferred_regions = preferred.split(' ').map(String::from).collect();
            let steps = ROLES.map(|role| Step { region: role.into(), ..plan.steps[0].clone() });
            assert_eq!(steps.map(|step| plan.resolve_roles(&step, "eu", previous).region), expected);
        }
    }

    #[test]
    fn without_its_first_switch_a_plan_starts_with_the_setting_on() {
        let mut plans = (0..).map(Plan::from_seed);
        let mut plan = plans.find(|plan| plan.survives && !plan.survives_from_start()).unwrap();
        plan.steps.remove(0);
        assert!(plan.survives_from_start());
    }
}
