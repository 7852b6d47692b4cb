//! Grows the nodes' volume claims to the size in the spec.

use super::input::PlannerInput;
use super::step::{ReconcileStep, RegionPlan};
use crate::region::quantity;

pub fn grow_volume_claims(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { spec, state, observation } = input;
    let size = &spec.storage.size;
    let bytes = quantity::parse_quantity_bytes(size);
    let claims = || {
        let claims =
            state.active_nodes().filter_map(|node| Some((node.id, observation.volume_claims.get(&node.id)?)));
        claims.filter(|(_, claim)| claim.is_bound && !claim.is_terminating && observation.deletion.is_none())
    };
    if let Some((id, _)) = claims().find(|(_, claim)| claim.requested_bytes.max(claim.capacity_bytes) < bytes)
    {
        let message = format!("growing the disk of node {id} to {size}");
        return Some(RegionPlan::execute(ReconcileStep::ResizeVolumeClaim(id), "GrowingDisks", message));
    }
    let (id, _) = claims().find(|(_, claim)| claim.capacity_bytes < bytes)?;
    Some(RegionPlan::wait(
        "GrowingDisks",
        format!("waiting for the storage driver to grow the disk of node {id} to {size}"),
    ))
}
