//! Simulates a consumer group and a work queue on one stream, using the production cores. Members, workers, the network
//! and coordinator changes derive from the seed.
//!
//! The cores run on a model log that stores whole frames in order and may lose an uncommitted tail. The rest of the
//! simulation verifies that a shard's log behaves this way. Times are in milliseconds.

mod log;
mod members;
mod post;
mod scene;
mod workers;

use rand::RngExt as _;

use self::members::Members;
use self::scene::Scene;
use self::workers::Workers;
use crate::check::{Breach, Law};
use crate::coverage::Coverage;
use crate::trace::Trace;

/// Number of steps during which faults are injected.
const STEPS: u64 = 2_000;
/// Number of further steps within which every event must be handled.
const CALM_STEPS: u64 = 50_000;

/// Runs the delivery history of `seed` and returns the first violation, if any.
pub fn history(seed: u64, trace: &mut Trace, met: &mut Coverage) -> Option<Breach> {
    let mut scene = Scene::new(seed, trace, met);
    let (mut members, mut workers) = (Members::new(&mut scene), Workers::new(&mut scene));
    let dies_in = scene.rng.random_range(20..400);
    while scene.laws.breach.is_none() {
        scene.tick(scene.step >= STEPS);
        if scene.fault(dies_in) {
            members.change_coordinator(&mut scene);
            workers.change_coordinator(&mut scene);
        }
        members.step(&mut scene);
        workers.step(&mut scene);
        if scene.is_calm && members.is_through(&scene) && workers.is_through(&scene) {
            members.last_checks(&mut scene);
            workers.last_checks(&mut scene);
            break;
        }
        if scene.step > STEPS + CALM_STEPS {
            let (group, queue) = (members.is_through(&scene), workers.is_through(&scene));
            scene.judge(Law::GetsWell, Err(format!("the group is through: {group}; the queue: {queue}")));
        }
    }
    scene.laws.breach
}
