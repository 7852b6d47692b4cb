//! Simulates an ordered stream, using the production catalog and `meridian_order`.
//!
//! The rest is a model. An event lane is only its end offset, because the main simulation verifies that mirrors are
//! prefixes of their lanes. Each step runs one random action, so any message can be delayed for any time. A run has
//! three phases: random faults, an outage of a minority of the regions, and recovery.

mod cluster;
mod moves;
mod readers;
mod sequencer;

use std::collections::BTreeSet;
use std::fmt;

use meridian_metadata::catalog::{Catalog, CatalogChange};
use meridian_types::{Offset, Origin};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use self::cluster::{Node, Region};
use self::readers::OrderedStreamReader;
use crate::check::{Invariant, Violation};
use crate::coverage::Coverage;
use crate::home_catalog::{MAX_PARTITIONS, NODES_PER_REGION, initial_catalog, stream_home};
use crate::trace::Trace;

/// Number of readers. It is at least the number of regions, so that each region has a reader.
const READER_COUNT: usize = 5;
const FAULT_PHASE_STEPS_PER_REGION: u64 = 700;
/// Number of steps at the start of the outage during which events are published.
const PUBLISH_STEPS_DURING_OUTAGE: u64 = 100;
/// Maximum number of steps to wait, in the outage or recovery phase, for the readers to finish or the nodes to go idle.
const MAX_STEPS_PER_PHASE: u64 = 50_000;

/// A deliberate bug, which the model injects as a false input to the production code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderMutant {
    /// A cut counts as decided as soon as the home has written it.
    DecideWithoutMajority,
    /// A move treats ordinary votes as promises, so their regions are not fenced and keep accepting cuts.
    MoveWithoutFencing,
}

/// The lane and offset of an event within its partition, or of an order record.
type LogPosition = (Origin, Offset);

/// The state of one run of the ordered stream simulation.
struct OrderSim<'a> {
    rng: Rng,
    mutant: Option<OrderMutant>,
    step_count: u64,
    injects_faults: bool,
    is_publishing: bool,
    /// The catalog after each committed change.
    catalog_history: Vec<Catalog>,
    last_catalog_commit_step: u64,
    /// Commands on their way to the catalog's leader, each with the node that proposed it.
    in_flight_catalog_proposals: Vec<(usize, CatalogChange)>,
    regions: Vec<Region>,
    /// The witness's side of a network partition. Only a cluster of two regions has a witness.
    witness_side_of_network_split: Option<u8>,
    /// The nodes of all regions, in the order of their regions.
    nodes: Vec<Node>,
    readers: Vec<OrderedStreamReader>,
    /// The voters of each term, starting with term 1.
    voters_by_term: Vec<BTreeSet<Origin>>,
    /// The positions of the cuts that at least one node considers decided.
    decided_cut_positions: Vec<LogPosition>,
    /// The longest sequence of events that any reader has received in each partition.
    longest_event_sequence_by_partition: [Vec<LogPosition>; MAX_PARTITIONS as usize],
    violation: Option<Violation>,
    coverage: &'a mut Coverage,
    trace: &'a mut Trace,
}

/// Runs the ordered stream simulation for `seed`, and returns the first violation, if any.
pub fn run_history(
    seed: u64,
    mutant: Option<OrderMutant>,
    trace: &mut Trace,
    coverage: &mut Coverage,
) -> Option<Violation> {
    let mut rng = Rng::seed_from_u64(seed.rotate_left(16));
    let region_count: usize = [2, 3, 5][rng.random_range(0..3_usize)];
    let steps_per_fault: u32 = rng.random_range(15..60_u32) * region_count as u32;
    let steps_per_move: u32 = rng.random_range(30..200_u32) * region_count as u32;
    let catalog = initial_catalog(region_count, true);
    let mut sim = OrderSim {
        rng,
        mutant,
        step_count: 0,
        injects_faults: true,
        is_publishing: true,
        voters_by_term: vec![stream_home(&catalog).voters.clone()],
        catalog_history: vec![catalog],
        last_catalog_commit_step: 0,
        in_flight_catalog_proposals: Vec::new(),
        regions: (0..region_count).map(|region| Region::new(region, region_count)).collect(),
        witness_side_of_network_split: (region_count == 2).then_some(0),
        nodes: (0..region_count * NODES_PER_REGION).map(|_| Node::new()).collect(),
        readers: (0..READER_COUNT).map(|_| OrderedStreamReader::default()).collect(),
        decided_cut_positions: Vec::new(),
        longest_event_sequence_by_partition: Default::default(),
        violation: None,
        coverage,
        trace,
    };
    while sim.violation.is_none() && sim.step_count < FAULT_PHASE_STEPS_PER_REGION * region_count as u64 {
        if sim.chance_one_in(steps_per_fault) {
            sim.inject_fault();
        }
        if sim.chance_one_in(steps_per_move) {
            sim.request_move();
        }
        sim.step();
    }
    sim.injects_faults = false;
    sim.heal_all_faults();
    sim.stop_minority_of_regions();
    (0..PUBLISH_STEPS_DURING_OUTAGE).for_each(|_| sim.step());
    sim.is_publishing = false;
    sim.run_until(
        OrderSim::readers_have_finished,
        Invariant::Liveness,
        "a minority that is down blocks readers",
    );
    sim.heal_all_faults();
    sim.run_until(OrderSim::readers_have_finished, Invariant::EveryEventOrdered, "readers lack events");
    sim.run_until(
        OrderSim::is_idle,
        Invariant::Liveness,
        "the stream does not become idle with all its voters",
    );
    sim.violation
}

impl OrderSim<'_> {
    fn step(&mut self) {
        self.step_count += 1;
        let node = self.random_node();
        if self.regions[Node::region_of(node)].is_down {
            return;
        }
        match self.rng.random_range(0..16) {
            0 if self.is_publishing => self.publish(node),
            0..4 => self.mirror_events_into(Node::region_of(node)),
            4 => self.commit_or_drop_random_proposal(),
            5..7 => self.apply_catalog(node),
            7..11 => self.run_sequencer(node),
            11..13 => self.propose_home_change(node),
            _ => self.step_reader(),
        }
    }

    /// Steps until `is_done`, and reports a violation if that takes too long.
    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool, invariant: Invariant, message: &str) {
        let deadline = self.step_count + MAX_STEPS_PER_PHASE;
        while self.violation.is_none() && !is_done(self) {
            (0..50).for_each(|_| self.step());
            if self.step_count > deadline {
                self.fail(invariant, format!("{message}: {:?}", self.committed_home()));
            }
        }
    }

    fn chance_one_in(&mut self, count: u32) -> bool {
        self.rng.random_ratio(1, count)
    }

    fn random_node(&mut self) -> usize {
        self.rng.random_range(0..self.nodes.len())
    }

    fn log(&mut self, message: fmt::Arguments<'_>) {
        self.trace.write_line(self.step_count * 1000, format_args!("ordered: {message}"));
    }

    /// Records a violation, unless there is an earlier one.
    fn fail(&mut self, invariant: Invariant, message: String) {
        if self.violation.is_none() {
            self.log(format_args!("violation of {invariant}: {message}"));
            self.violation = Some(Violation { invariant, message });
        }
    }
}
