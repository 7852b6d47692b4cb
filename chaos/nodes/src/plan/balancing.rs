//! Chooses the plans whose faults meet automatic balancing.

use super::{Action, Plan};

const FIRST_BALANCING_SEED: u64 = 120_000;
pub const REPLICATION_FACTOR: usize = 3;
/// Enough for every node of a region of up to six to come within 1.2 times the mean.
const SHARD_COUNT: u32 = 12;

pub fn add_to_plan(plan: &mut Plan) {
    plan.balancing = plan.seed >= FIRST_BALANCING_SEED && plan.seed % 4 == 1 && is_possible(plan);
    if plan.balancing {
        plan.shards_per_region = SHARD_COUNT;
    }
}

/// All nodes must be running at the end.
fn is_possible(plan: &Plan) -> bool {
    plan.nodes_per_region >= REPLICATION_FACTOR && !plan.survives && !plan.has(Action::Corrupt)
}
