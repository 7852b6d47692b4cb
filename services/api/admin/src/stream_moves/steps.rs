//! Sends a move's steps to nodes, and checks and dispatches them there.

use std::time::Duration;

use futures::FutureExt as _;
use meridian_types::{NodeId, StreamId};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};
use tokio::time::timeout;

use super::layout::{MoveLayout, blocked};
use super::step_io::step_result;
use super::{append, local_reads, verify};
use crate::admin::Admin;

/// Shorter than the timeout of a call to another region.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs a step on a node, which may be this one.
pub(super) async fn call(
    admin: &Admin,
    node: NodeId,
    step: v1::CopyStep,
) -> Result<v1::CopyResult, ApiError> {
    let result = match node == admin.local_node().node {
        true => Ok(handle_step(admin, node, step).await),
        false => admin.reads().peers().copy_stream(node, step).boxed().await,
    };
    step_result(node, result)
}

/// Implements `CopyStream`.
pub(crate) async fn handle_step(admin: &Admin, caller: NodeId, step: v1::CopyStep) -> v1::CopyResult {
    let result = timeout(STEP_TIMEOUT, run_step(admin, caller, &step).boxed()).await;
    result
        .unwrap_or_else(|_| Err(blocked("a step of the copy timed out")))
        .unwrap_or_else(|error| v1::CopyResult { error: error.message, ..Default::default() })
}

async fn run_step(admin: &Admin, caller: NodeId, step: &v1::CopyStep) -> Result<v1::CopyResult, ApiError> {
    let mut applied = admin.catalog().watch_applied_entry_count();
    while admin.catalog().state().revision() < step.catalog_revision {
        applied.changed().await.map_err(|_| blocked("the node is stopping"))?;
    }
    let layout = MoveLayout::new(admin.catalog().state(), StreamId(step.stream_id), step.generation)?;
    if layout.switch_revision != step.switch_revision {
        return Err(blocked("a switch has begun or ended since the step was sent"));
    }
    let region = layout.catalog.node(caller).map(|node| node.region);
    let is_from_target = region.is_some_and(|region| layout.target_regions.contains(&region));
    let is_from_source = region.is_some_and(|region| layout.source_regions.contains(&region));
    match &step.action {
        Some(Action::ReadChecksums(_)) if is_from_source => {
            local_reads::read_locally(admin, &layout, step).boxed().await
        }
        _ if !is_from_target => {
            Err(blocked(format!("the region of node {caller} may not store stream {}", layout.row.name)))
        }
        Some(Action::Append(work)) => append::append(admin, &layout, work, step.includes_state).boxed().await,
        Some(Action::Verify(work)) => verify::verify(admin, &layout, work).boxed().await,
        _ => local_reads::read_locally(admin, &layout, step).boxed().await,
    }
}
