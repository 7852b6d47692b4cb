//! Simulates moving a home stream's home between regions, using the production catalog and `StreamHome`.
//!
//! The rest is a model. A lane is only its end offset, because the main simulation verifies that mirrors are prefixes
//! of their lanes. Each step runs one random action, so any message can be delayed for any time.

mod cluster;
mod moves;
mod readers;

use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;

use meridian_metadata::catalog::Catalog;
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt as _, SeedableRng as _};

use self::cluster::{CatalogProposal, Node, Region};
use self::readers::Reader;
use crate::check::{Invariant, Violation};
use crate::coverage::Coverage;
use crate::home_catalog::{NODES_PER_REGION, initial_catalog};
use crate::trace::Trace;

const READER_COUNT: usize = 5;
/// Number of steps during which events are published and faults are injected.
const FAULT_PHASE_STEPS: u64 = 3_000;
/// Number of steps after faults stop within which every reader must receive every event.
const MAX_RECOVERY_STEPS: u64 = 50_000;

/// A deliberate bug in the model, which shows that the checks depend on a part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HomeMutant {
    /// Regions that are cut off from the majority commit catalog changes among themselves.
    CommitWithoutMajority,
    /// The home accepts events while it is moving.
    NoWriteFence,
    /// A reader that is past a cut continues without an error.
    ReaderNotToldOfCut,
    /// A node serves a reader whose cursor includes events from a new home that the node does not know yet.
    LaggingNodeDelivers,
    /// The home does not append the events that arrive from earlier homes.
    LateEventsNotAppended,
}

/// The state of one run of the home stream simulation.
struct HomeStreamSim<'a> {
    rng: Rng,
    mutant: Option<HomeMutant>,
    step_count: u64,
    /// The catalog after each committed change.
    committed_catalogs: Vec<Rc<Catalog>>,
    /// Commands on their way to the catalog's leader.
    proposals: VecDeque<CatalogProposal>,
    regions: Vec<Region>,
    /// The nodes of all regions, in the order of their regions.
    nodes: Vec<Node>,
    readers: Vec<Reader>,
    violation: Option<Violation>,
    coverage: &'a mut Coverage,
    trace: &'a mut Trace,
}

/// Runs the home stream simulation for `seed`, and returns the first violation, if any.
pub fn run_home_simulation(
    seed: u64,
    mutant: Option<HomeMutant>,
    trace: &mut Trace,
    coverage: &mut Coverage,
) -> Option<Violation> {
    let mut rng = Rng::seed_from_u64(seed.rotate_left(32));
    let region_count = if rng.random() { 3 } else { 5 };
    let steps_per_fault = rng.random_range(20..200);
    let steps_per_move = rng.random_range(50..400);
    let catalog = Rc::new(initial_catalog(region_count, false));
    let mut sim = HomeStreamSim {
        rng,
        mutant,
        step_count: 0,
        proposals: VecDeque::new(),
        regions: (0..region_count).map(Region::new).collect(),
        nodes: (0..region_count * NODES_PER_REGION).map(|_| Node::new(catalog.clone())).collect(),
        readers: (0..READER_COUNT).map(Reader::new).collect(),
        committed_catalogs: vec![catalog],
        violation: None,
        coverage,
        trace,
    };
    while sim.violation.is_none() && sim.is_in_fault_phase() {
        if sim.one_in_chance(steps_per_fault) {
            sim.inject_fault();
        }
        if sim.one_in_chance(steps_per_move) {
            sim.request_move();
        }
        sim.step();
    }
    sim.heal_all_faults();
    while sim.violation.is_none()
        && sim.step_count < FAULT_PHASE_STEPS + MAX_RECOVERY_STEPS
        && !(sim.step_count.is_multiple_of(100) && sim.readers_have_finished())
    {
        sim.step();
    }
    sim.check_final_order();
    sim.violation
}

impl HomeStreamSim<'_> {
    fn step(&mut self) {
        self.step_count += 1;
        let node = self.random_node();
        match self.rng.random_range(0..16) {
            0..3 if self.is_in_fault_phase() => self.publish(node),
            0..6 => self.mirror_events_into(Node::region_of(node)),
            6 => self.commit_or_drop_random_proposal(),
            7..10 => self.apply_catalog(node),
            10..13 => self.advance_home_move(node),
            _ => self.step_reader(),
        }
    }

    fn is_in_fault_phase(&self) -> bool {
        self.step_count < FAULT_PHASE_STEPS
    }

    fn has_mutant(&self, mutant: HomeMutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn one_in_chance(&mut self, count: u32) -> bool {
        self.rng.random_ratio(1, count)
    }

    fn random_node(&mut self) -> usize {
        self.rng.random_range(0..self.nodes.len())
    }

    fn log(&mut self, message: fmt::Arguments<'_>) {
        self.trace.write_line(self.step_count * 1000, format_args!("homes: {message}"));
    }

    /// Records a violation, unless there is an earlier one.
    fn fail(&mut self, invariant: Invariant, message: String) {
        if self.violation.is_none() {
            self.log(format_args!("violation of {invariant}: {message}"));
            self.violation = Some(Violation { invariant, message });
        }
    }
}
