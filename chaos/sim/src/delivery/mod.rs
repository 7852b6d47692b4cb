//! Simulates a consumer group and a work queue on one stream, using the production state machines. The seed determines
//! the behaviour of members, workers and the network, and when the coordinator changes.
//!
//! The state machines run on a model log that stores whole frames in order and may lose an uncommitted tail. The main
//! simulation verifies that a shard's log behaves this way. Times are in milliseconds.

mod environment;
mod log;
mod members;
mod network;
mod workers;

use rand::RngExt as _;

use self::environment::DeliverySimEnvironment;
use self::members::GroupSim;
use self::workers::QueueSim;
use crate::check::{Invariant, Violation};
use crate::coverage::Coverage;
use crate::trace::Trace;

/// Number of steps during which faults are injected.
const FAULT_PHASE_STEPS: u64 = 2_000;
/// Number of steps after faults stop within which every event must be handled.
const MAX_RECOVERY_STEPS: u64 = 50_000;

/// Runs the consumer group and work queue simulation for `seed`, and returns the first violation, if any.
pub fn run_delivery_simulation(seed: u64, trace: &mut Trace, coverage: &mut Coverage) -> Option<Violation> {
    let mut env = DeliverySimEnvironment::new(seed, trace, coverage);
    let (mut members, mut workers) = (GroupSim::new(&mut env), QueueSim::new(&mut env));
    let steps_per_failover = env.rng.random_range(20..400);
    while env.checkers.violation.is_none() {
        env.tick(env.step_count >= FAULT_PHASE_STEPS);
        if env.should_inject_fault(steps_per_failover) {
            members.change_coordinator(&mut env);
            workers.change_coordinator(&mut env);
        }
        members.step(&mut env);
        workers.step(&mut env);
        if env.faults_stopped && members.is_finished(&env) && workers.is_finished(&env) {
            members.run_final_checks(&mut env);
            workers.run_final_checks(&mut env);
            break;
        }
        if env.step_count > FAULT_PHASE_STEPS + MAX_RECOVERY_STEPS {
            let (group_finished, queue_finished) = (members.is_finished(&env), workers.is_finished(&env));
            env.record_result(
                Invariant::Liveness,
                Err(format!("the group is through: {group_finished}; the queue: {queue_finished}")),
            );
        }
    }
    env.checkers.violation
}
