//! A consumer group and a work queue on one stream: the real cores, with members, workers, a network and coordinators that come from the seed.
//!
//! Below them is a log that keeps whole frames in their order and loses an end that was not committed. That a shard's log does so is what the rest
//! of the simulation shows. Times are in milliseconds.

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

/// So many steps have faults.
const STEPS: u64 = 2_000;
/// Within so many more all is to be handled.
const CALM_STEPS: u64 = 50_000;

/// Runs the history of a seed. The first law that was broken.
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
