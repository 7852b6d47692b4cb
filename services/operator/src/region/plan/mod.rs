//! Decides the next step for a region from its spec, its saved state and one observation. Does no I/O.
//!
//! Each stage looks at one concern. The first stage that has a step wins, so a stage that only waits never holds
//! back the others. Stages that must not overlap check that themselves.

mod balance;
mod deletion;
mod disks;
mod founding;
mod health;
mod input;
mod loss;
mod membership;
#[cfg(test)]
mod model_tests;
mod pods;
mod records;
mod rollout;
mod step;
#[cfg(test)]
mod tests;

pub use input::Input;
pub use step::{Action, Plan, ReplicaMove, Step};

type Stage = fn(Input<'_>) -> Option<Plan>;

const STAGES: [Stage; 18] = [
    records::track_cluster,
    deletion::delete,
    records::track_nodes,
    founding::found,
    loss::handle_lost_disks,
    rollout::prove_spec,
    membership::scale,
    pods::remove_obsolete,
    pods::create_missing,
    rollout::restart_stopped_node,
    founding::deliver_founding_disks,
    membership::admit,
    membership::set_replication_factor,
    membership::retire,
    rollout::restart_next_node,
    health::check,
    balance::rebalance,
    disks::grow,
];

pub fn plan(input: Input<'_>) -> Plan {
    let mut report: Option<Plan> = None;
    for plan in STAGES.iter().filter_map(|stage| stage(input)) {
        match (&plan.action, report.as_ref().map(|report| &report.action)) {
            (Action::Execute(_), _) => return plan,
            (_, None) => report = Some(plan),
            // A deletion reports its own progress.
            (Action::Blocked, Some(Action::Wait)) if input.observed.deletion.is_none() => report = Some(plan),
            _ => {}
        }
    }
    report.unwrap_or_else(|| Plan {
        action: Action::Done,
        reason: "Ready",
        message: "all nodes are healthy and match the spec".to_owned(),
    })
}
