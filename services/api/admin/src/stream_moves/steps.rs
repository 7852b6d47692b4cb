//! Sends a move's steps to nodes, and checks and dispatches them there.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_reads::peers::PeerError;
use meridian_region::LeaderLocation;
use meridian_shard::ShardHandle;
use meridian_storage::StateRow;
use meridian_types::{NodeId, Seq, ShardId, StreamId, TenantId};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, timeout};

use super::layout::{MoveLayout, blocked};
use super::{append, local_reads, local_survey, verify};
use crate::admin::Admin;

/// How long a node starts new work in one step.
pub(super) const STEP_DURATION: Duration = Duration::from_secs(1);
/// Shorter than the timeout of a call to another region.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
pub(super) const MAX_CONCURRENT_LANES: usize = 16;
const ROWS_PER_FRAME: usize = 256;

/// Runs a step on a node, which may be this one. The future is boxed because steps call each other.
pub(super) fn call(
    admin: &Admin,
    node: NodeId,
    step: v1::CopyStep,
) -> BoxFuture<'_, Result<v1::CopyResult, ApiError>> {
    Box::pin(async move {
        let result = match node == admin.local_node().node {
            true => Ok(handle_step(admin, node, step).await),
            false => admin.reads().peers().copy_stream(node, step).await,
        };
        let problem = match result {
            Ok(result) if result.error.is_empty() => return Ok(result),
            Ok(result) => result.error,
            Err(PeerError::Unreachable(reason)) => reason,
            Err(PeerError::Rejected(error)) => error.message,
        };
        Err(blocked(format!("node {node}: {problem}")))
    })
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
    let mut layout = MoveLayout::new(admin.catalog().state(), StreamId(step.stream_id), step.generation)?;
    // A delayed step from before a switch is no part of it.
    layout.switch_revision = step.switch_revision;
    check_switch(admin, &layout)?;
    let region = layout.catalog.node(caller).map(|node| node.region);
    let is_from_target = region.is_some_and(|region| layout.target_regions.contains(&region));
    let is_from_source = region.is_some_and(|region| layout.source_regions.contains(&region));
    match &step.action {
        Some(Action::Survey(_)) if is_from_target => {
            local_survey::survey_led_shards(admin, &layout, step.includes_state).boxed().await
        }
        Some(Action::ReadChecksums(range)) if is_from_target || is_from_source => {
            local_reads::read_checksums(admin, layout.route(range)?.target, range.from).await
        }
        _ if !is_from_target => {
            Err(blocked(format!("the region of node {caller} may not store stream {}", layout.row.name)))
        }
        Some(Action::Append(work)) => append::append(admin, &layout, work, step.includes_state).boxed().await,
        Some(Action::Verify(work)) => verify::verify(admin, &layout, work).boxed().await,
        Some(Action::ReadFrames(range)) => {
            local_reads::read_frames(admin, layout.route(range)?, range.from).await
        }
        Some(Action::ReadProducers(range)) => {
            local_reads::read_producers(admin, layout.route(range)?, range.from, &step.page).await
        }
        Some(Action::ReadRetryRows(range)) => {
            local_reads::read_retry_rows(admin, layout.route(range)?, &step.page).await
        }
        _ => Err(blocked("the step has an unknown action")),
    }
}

/// Fails if `layout` belongs to a switch that has ended.
pub(super) fn check_switch(admin: &Admin, layout: &MoveLayout) -> Result<(), ApiError> {
    match layout.switch_revision {
        Some(revision) if admin.catalog().state().homes().write_revision(layout.row.id) != revision => {
            Err(blocked("the switch has ended"))
        }
        _ => Ok(()),
    }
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

/// Commits and applies state rows.
pub(super) async fn store_rows(
    leader: &ShardHandle,
    tenant: TenantId,
    rows: &[StateRow],
) -> Result<(), ApiError> {
    for chunk in rows.chunks(ROWS_PER_FRAME) {
        let result = leader.store_state_rows(tenant, StateRow::encode_all(chunk)).await;
        let ack = result
            .map_err(|error| blocked(format!("shard {} rejected the stream's state: {error}", leader.id)))?;
        wait_until_applied(leader, ack.seq).await?;
    }
    Ok(())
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
