//! Sends a step of a PublishOnce call to the leader of its shard, in the stream's home region if it has one.

use std::time::Duration;

use meridian_reads::peers::PeerError;
use meridian_region::LeaderLocation;
use meridian_shard::PublishRejection;
use meridian_transport::call_limits::BATCH_MEMORY_OVERHEAD_BYTES;
use meridian_types::{Lane, NodeId, RegionId, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, timeout_at};

use super::leader::LeaderStep;
use crate::gateway::Gateway;
use crate::publish::batch::{deadline_from_timeout, publish_error_to_api};
use crate::publish::route::{HomeRoute, explain_missing_leader, home_route};

/// The timeout sent to another node is shortened by up to this much, so that its response arrives in time.
const MAX_TIME_RESERVED_FOR_RESPONSE: Duration = Duration::from_secs(1);

/// Implements `RunKeyStep`.
pub async fn handle_key_step(gateway: &Gateway, step: v1::KeyStep) -> v1::KeyStepResult {
    let run = async {
        gateway.check_ready()?;
        let needed_bytes = (step.batch.len() + step.keys.len()) as u64 + BATCH_MEMORY_OVERHEAD_BYTES;
        let budget = &gateway.memory_budgets().request_message_memory;
        let _permit = budget.acquire_with_timeout(needed_bytes, "requests").await?;
        let deadline = deadline_from_timeout(step.timeout_ms);
        Box::pin(run_step(gateway, step, deadline)).await
    };
    run.await.unwrap_or_else(|error| v1::KeyStepResult { error: Some(error.into()), ..Default::default() })
}

/// # Errors
/// NOT_LEADER if another attempt can follow at once. After any error, the step may still take effect.
pub(super) async fn run_step(
    gateway: &Gateway,
    step: v1::KeyStep,
    deadline: Instant,
) -> Result<v1::KeyStepResult, ApiError> {
    let (lane, catalog) = (Lane::try_from(&step.lane.unwrap_or_default())?, gateway.catalog().state());
    // Nodes that agree on the write revision agree on the home, so a step never returns to its region.
    let row = catalog.stream(lane.stream).filter(|row| {
        row.settings.partitions == step.partitions
            && catalog.homes().write_revision(row.id) == step.write_revision
    });
    let not_leader = || {
        explain_missing_leader(gateway, lane.stream, publish_error_to_api(PublishRejection::NotLeader.into()))
    };
    let row = row.ok_or_else(not_leader)?;
    match home_route(gateway, lane.stream) {
        HomeRoute::Local => {}
        HomeRoute::Remote(home) if !step.is_sent_to_leader => {
            let revision = step.write_revision;
            return tokio::select! {
                biased;
                result = send_to_region(gateway, home, step, deadline) => result.unwrap_or_else(|| Err(not_leader())),
                () = wait_until_revision_changes(gateway, lane.stream, revision) => Err(not_leader()),
            };
        }
        _ => return Err(not_leader()),
    }
    let shard = catalog.shard_of_row(row, lane.origin, lane.partition).ok_or_else(not_leader)?;
    match gateway.region().leader_location(shard) {
        LeaderLocation::Local(leader) => {
            let stored_lane = catalog.active_generation(lane.stream).stored_lane(lane);
            LeaderStep { gateway, leader, row, lane, stored_lane, deadline }.run(step).await
        }
        LeaderLocation::Remote(node) if !step.is_sent_to_leader => {
            let step = v1::KeyStep { is_sent_to_leader: true, ..step };
            send_to_node(gateway, node, step, deadline).await.unwrap_or_else(|| Err(not_leader()))
        }
        _ => Err(crate::quorum::name_awaited_nodes(gateway, shard, not_leader())),
    }
}

async fn wait_until_revision_changes(gateway: &Gateway, stream: StreamId, revision: u64) {
    let mut applied = gateway.catalog().watch_applied_entry_count();
    while gateway.catalog().state().homes().write_revision(stream) == revision
        && applied.changed().await.is_ok()
    {}
}

/// Returns `None` if the chosen node is unreachable or not ready. The next attempt then chooses another.
async fn send_to_region(
    gateway: &Gateway,
    region: RegionId,
    step: v1::KeyStep,
    deadline: Instant,
) -> Option<Result<v1::KeyStepResult, ApiError>> {
    let nodes = gateway.reads().nodes_in(|other| other == region);
    let rotation = gateway.home_forwarder().key_step_rotation(region);
    let node = nodes[(gateway.local_node().node.0 as usize + rotation).checked_rem(nodes.len())?];
    let result = send_to_node(gateway, node, step, deadline).await;
    if !matches!(result, Some(Ok(_))) {
        gateway.home_forwarder().record_key_step_failure(region, rotation);
    }
    result
}

/// Returns `None` if the node is unreachable.
async fn send_to_node(
    gateway: &Gateway,
    node: NodeId,
    step: v1::KeyStep,
    deadline: Instant,
) -> Option<Result<v1::KeyStepResult, ApiError>> {
    let time_left = deadline.saturating_duration_since(Instant::now());
    let timeout = time_left - (time_left / 10).min(MAX_TIME_RESERVED_FOR_RESPONSE);
    let step = v1::KeyStep { timeout_ms: (timeout.as_millis() as u64).max(1), ..step };
    match timeout_at(deadline, Box::pin(gateway.reads().peers().run_key_step(node, step))).await {
        Ok(Ok(v1::KeyStepResult { error: Some(error), .. })) => Some(Err(ApiError::from_message(&error))),
        Ok(Ok(result)) => Some(Ok(result)),
        Ok(Err(PeerError::Rejected(error))) => Some(Err(error)),
        Ok(Err(PeerError::Unreachable(_))) => None,
        Err(_) => Some(Err(ApiError::new(
            Reason::DeadlineExceeded,
            format!(
                "node {node} did not confirm the events in time; repeat them with the same idempotency keys"
            ),
        ))),
    }
}
