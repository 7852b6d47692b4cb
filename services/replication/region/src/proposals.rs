//! Proposes the placement driver's changes, and reports the outcome to the region's agent.

use std::time::Duration;

use meridian_metadata::placement::{Command, PlacementChange, reply_from_bytes};

use crate::inputs::AgentEvent;
use crate::region::Region;

/// Maximum number of placement changes in one Raft command, which bounds the command's size.
const MAX_CHANGES_PER_COMMAND: usize = 128;
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn propose_placement_changes(region: Region, changes: Vec<PlacementChange>) {
    let mut succeeded = true;
    for changes in changes.chunks(MAX_CHANGES_PER_COMMAND) {
        let command = Command { changes: changes.to_vec() }.to_bytes();
        match region.0.placement.propose_bytes(command, PROPOSE_TIMEOUT).await {
            Ok(reply) => log_elected_leaders(changes, &reply),
            Err(error) => {
                tracing::warn!(%error, "failed to update shard placement; will retry");
                succeeded = false;
                break;
            }
        }
    }
    let _ = region.0.agent_events.send(AgentEvent::ProposalFinished(succeeded));
}

/// Logs one line for each election that placement accepted.
fn log_elected_leaders(changes: &[PlacementChange], reply: &[u8]) {
    for (change, outcome) in changes.iter().zip(reply_from_bytes(reply).unwrap_or_default()) {
        if let (PlacementChange::Elect { shard, epoch, node, .. }, Ok(())) = (change, outcome) {
            tracing::info!(%shard, leader = %node, epoch = epoch.0, "shard leader elected");
        }
    }
}
