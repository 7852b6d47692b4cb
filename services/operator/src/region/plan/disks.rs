//! Grows the nodes' volume claims to the size in the spec.

use super::input::Input;
use super::step::{Plan, Step};
use crate::region::quantity;

pub fn grow(input: Input<'_>) -> Option<Plan> {
    let Input { spec, state, observed } = input;
    let size = &spec.storage.size;
    let bytes = quantity::bytes(size);
    let claims = || {
        let claims = state.active_nodes().filter_map(|node| Some((node.id, observed.claims.get(&node.id)?)));
        claims.filter(|(_, claim)| claim.is_bound && !claim.is_terminating && observed.deletion.is_none())
    };
    if let Some((id, _)) = claims().find(|(_, claim)| claim.requested_bytes.max(claim.capacity_bytes) < bytes)
    {
        let message = format!("growing the disk of node {id} to {size}");
        return Some(Plan::execute(Step::ResizeClaim(id), "GrowingDisks", message));
    }
    let (id, _) = claims().find(|(_, claim)| claim.capacity_bytes < bytes)?;
    Some(Plan::wait(
        "GrowingDisks",
        format!("waiting for the storage driver to grow the disk of node {id} to {size}"),
    ))
}
