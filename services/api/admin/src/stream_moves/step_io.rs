//! The error handling, the shard writes and the limits that a move's steps share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use meridian_reads::peers::PeerError;
use meridian_region::LeaderLocation;
use meridian_shard::ShardHandle;
use meridian_storage::StateRow;
use meridian_types::{NodeId, Seq, ShardId};
use meridian_wire::{ApiError, v1};
use tokio::time::Instant;

use super::layout::{MoveLayout, blocked};
use crate::admin::Admin;

/// How long a node starts new work in one step.
pub(super) const STEP_DURATION: Duration = Duration::from_secs(1);
const ROWS_PER_FRAME: usize = 256;

/// Reports every failure as temporary, so that a damaged replica is not mistaken for a copy that differs.
pub(super) fn step_result(
    node: NodeId,
    result: Result<v1::CopyResult, PeerError>,
) -> Result<v1::CopyResult, ApiError> {
    let problem = match result {
        Ok(result) if result.error.is_empty() => return Ok(result),
        Ok(result) => result.error,
        Err(PeerError::Unreachable(reason)) => reason,
        Err(PeerError::Rejected(error)) => error.message,
    };
    Err(blocked(format!("node {node}: {problem}")))
}

/// The number of lanes that a step works on at once. In a switch, each has only a few frames left.
pub(super) fn lane_concurrency(layout: &MoveLayout) -> usize {
    if layout.switch_revision.is_some() { 256 } else { 16 }
}

pub(super) fn local_leader(admin: &Admin, shard: ShardId) -> Result<ShardHandle, ApiError> {
    match admin.region().leader_location(shard) {
        LeaderLocation::Local(leader) => Ok(leader),
        _ => Err(blocked(format!("the leader of shard {shard} has changed"))),
    }
}

pub(super) async fn wait_until_applied(replica: &ShardHandle, seq: Seq) -> Result<(), ApiError> {
    let is_applied = replica.watch_progress().wait_for(|progress| progress.applied_seq >= seq).await.is_ok();
    is_applied.then_some(()).ok_or_else(|| blocked(format!("shard {} has stopped", replica.id)))
}

/// Commits state rows to a target shard. It rejects them once the write revision has changed, so that a delayed step
/// cannot overwrite the rows of a later switch.
pub(super) async fn store_rows(
    admin: &Admin,
    leader: &ShardHandle,
    layout: &MoveLayout,
    rows: &[StateRow],
) -> Result<(), ApiError> {
    // Row compaction could append an older value again. Waiting even without rows keeps a switch from starting meanwhile.
    let _guard = admin.groups().row_compaction_lock().read().await;
    let mut writes = Vec::new();
    for chunk in rows.chunks(ROWS_PER_FRAME) {
        let payload = StateRow::encode_all(chunk);
        writes.push(leader.store_copied_rows(
            layout.row.tenant,
            layout.row.id,
            layout.write_revision(),
            payload,
        ));
    }
    let result = try_join_all(writes).await;
    result
        .map(drop)
        .map_err(|error| blocked(format!("shard {} rejected the stream's state: {error}", leader.id)))
}

pub(super) fn row_to_wire(StateRow { key, value }: StateRow) -> v1::CopyRow {
    v1::CopyRow { key, value }
}

pub(super) fn rows_from_wire(rows: &[v1::CopyRow]) -> Vec<StateRow> {
    rows.iter().map(|row| StateRow { key: row.key.clone(), value: row.value.clone() }).collect()
}

/// The bytes and the time that a step's lanes share.
pub(super) struct StepBudget {
    max_bytes: u64,
    spent_bytes: AtomicU64,
    deadline: Instant,
}

impl StepBudget {
    pub fn new(max_bytes: u64) -> Self {
        Self { max_bytes, spent_bytes: AtomicU64::new(0), deadline: Instant::now() + STEP_DURATION }
    }

    pub fn spend(&self, bytes: usize) {
        self.spent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn is_spent(&self) -> bool {
        self.spent_bytes.load(Ordering::Relaxed) >= self.max_bytes || Instant::now() >= self.deadline
    }
}
