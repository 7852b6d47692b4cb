//! Keeps reads from mixing the copies of a stream that moves to other shards (docs/internals/stream-moves.md).
//!
//! The index shows only the generation in this node's catalog, and a lane that it lacks looks like one that was never
//! written. A read therefore checks its replica first, and afterwards that the generation has not changed.

use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_storage::partition_barrier::{BarrierRowKind, parse_barrier_key};
use meridian_types::{Lane, ShardId, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::blocking::run_blocking;
use crate::context::NodeContext;
use crate::reads::ReadRouter;

const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a request waits for a switch. Longer than another region takes to end an abandoned one.
pub const SWITCH_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const MOVED_DETAIL_KEY: &str = "moved_stream_id";
const CATALOG_TIMEOUT: Duration = Duration::from_secs(1);

fn row_of(catalog: &Catalog, stream: StreamId) -> Option<&StreamRow> {
    catalog
        .stream(stream)
        .or_else(|| catalog.stream_deletion(stream).map(|row| &row.stream))
        .map(|row| &**row)
}

/// The retryable error for a request that a move has overtaken.
pub fn moved_error(stream: StreamId) -> ApiError {
    let message = format!("stream {stream} is switching to other shards; try again");
    ApiError::new(Reason::NotLeader, message).with(MOVED_DETAIL_KEY, stream).retry_after(RETRY_DELAY)
}

pub(crate) fn is_moved_error(error: &ApiError) -> bool {
    error.metadata.contains_key(MOVED_DETAIL_KEY)
}

/// Repeats a request that fails with [`moved_error`], for a limited time.
#[derive(Default)]
pub struct MoveRetry {
    deadline: Option<Instant>,
}

impl MoveRetry {
    /// Waits for the next attempt, or returns `error` if there is none.
    pub async fn wait(&mut self, error: ApiError) -> Result<(), ApiError> {
        let now = Instant::now();
        if !is_moved_error(&error) || now >= *self.deadline.get_or_insert(now + SWITCH_WAIT_TIMEOUT) {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }
}

/// Whether the stream has a switch ahead, or one that some node may not know of.
pub fn is_moving(catalog: &Catalog, stream: StreamId) -> bool {
    let moves = catalog.moves();
    moves.is_copying(stream)
        || moves.cleanup(stream).is_some_and(|cleanup| !cleanup.kept_generations.is_empty())
}

/// Returns the stream's current row, if the stream has moved since `row`.
pub fn moved_row(node: &NodeContext, row: &StreamRow) -> Option<Arc<StreamRow>> {
    node.catalog().state().stream(row.id).filter(|current| current.generation() > row.generation()).cloned()
}

fn is_placed_in(catalog: &Catalog, row: &StreamRow, shard: ShardId) -> bool {
    catalog.shard_range(shard.origin, row.shard_set_shards).is_some_and(|range| range.contains(shard.no))
}

/// Whether this node's replica of `shard` has the whole history that a move copied into it.
pub fn has_whole_copy(node: &NodeContext, stream: StreamId, shard: ShardId) -> bool {
    let catalog = node.catalog().state();
    let Some(row) = row_of(&catalog, stream).filter(|row| row.generation() > 0) else { return true };
    is_placed_in(&catalog, row, shard)
        && node.region().serves_reads(shard)
        && node
            .shard_host()
            .get(shard)
            .is_some_and(|replica| replica.progress().applied_seq >= catalog.copy_end_seq(stream, shard))
}

/// Splits a peer's `shards` into those in which this node serves the stream, and the others. An empty list means all.
pub fn split_by_whole_copy(
    reads: &ReadRouter,
    stream: StreamId,
    mut shards: Vec<ShardId>,
) -> (Vec<ShardId>, Vec<v1::ShardRef>) {
    if shards.is_empty() {
        shards.extend(
            row_of(&reads.catalog().state(), stream)
                .map(|row| reads.shards_of_stream(row))
                .unwrap_or_default(),
        );
    }
    let (served, others): (Vec<_>, Vec<_>) = shards
        .into_iter()
        .partition(|shard| reads.region().serves_reads(*shard) && has_whole_copy(reads, stream, *shard));
    (served, others.into_iter().map(v1::ShardRef::from).collect())
}

/// The generation of a stream at the start of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadGeneration {
    stream: StreamId,
    number: u32,
}

impl ReadGeneration {
    pub fn of(row: &StreamRow) -> Self {
        Self { stream: row.id, number: row.generation() }
    }

    pub fn current(node: &NodeContext, stream: StreamId) -> Self {
        Self { stream, number: row_of(&node.catalog().state(), stream).map_or(0, StreamRow::generation) }
    }

    /// Begins a read of this region's replicas.
    ///
    /// # Errors
    /// PLACEMENT_REFUSED if the stream has moved out of the region, where it would look empty. NOT_LEADER if it has
    /// left one of `shards`.
    pub fn in_region(node: &NodeContext, stream: StreamId, shards: &[ShardId]) -> Result<Self, ApiError> {
        let catalog = node.catalog().state();
        match catalog.stream(stream) {
            Some(row) if row.generation() > 0 => {
                node.check_stores_stream(row)?;
                let is_placed = shards.iter().all(|shard| is_placed_in(&catalog, row, *shard));
                if is_placed { Ok(Self::of(row)) } else { Err(moved_error(stream)) }
            }
            Some(row) => Ok(Self::of(row)),
            None => Ok(Self::current(node, stream)),
        }
    }

    /// Begins a read of this node's replicas.
    ///
    /// # Errors
    /// NOT_LEADER if the stream has left one of the shards, or a replica lacks part of the copy.
    pub fn of_local_shards(
        node: &NodeContext,
        stream: StreamId,
        shards: &[ShardId],
    ) -> Result<Self, ApiError> {
        let generation = Self::current(node, stream);
        let is_readable =
            generation.number == 0 || shards.iter().all(|shard| has_whole_copy(node, stream, *shard));
        if is_readable { Ok(generation) } else { Err(moved_error(stream)) }
    }

    /// Like [`Self::of_local_shards`], for the shard of one lane.
    pub fn of_local_lane(node: &NodeContext, lane: Lane) -> Result<Self, ApiError> {
        match Self::current(node, lane.stream) {
            generation @ Self { number: 0, .. } => Ok(generation),
            _ => Self::of_local_shards(node, lane.stream, node.catalog().state().shard_of(lane).as_slice()),
        }
    }

    /// Ends a read.
    ///
    /// # Errors
    /// NOT_LEADER if this node's catalog has another generation.
    pub fn check(self, node: &NodeContext) -> Result<(), ApiError> {
        if Self::current(node, self.stream) == self { Ok(()) } else { Err(moved_error(self.stream)) }
    }

    /// Like [`Self::check`], but also fails if only other nodes know of a later generation. This node must lead `shards`.
    /// It asks the catalog's leader only if they have a fence whose outcome it does not know.
    pub async fn confirm(self, node: &NodeContext, shards: Vec<ShardId>) -> Result<(), ApiError> {
        let (reader, prefix) =
            (node.shard_host().reader(), BarrierRowKind::CopyFence.stream_prefix(self.stream));
        let last_fence = run_blocking(move || {
            let mut last_fence = None;
            for shard in shards {
                let rows = reader.state_rows(shard, &prefix, None, usize::MAX)?;
                last_fence = rows.last().and_then(|row| parse_barrier_key(&row.key)).max(last_fence);
            }
            Ok(last_fence)
        })
        .await?;
        let known_revision = node.catalog().state().homes().write_revision(self.stream);
        if last_fence.is_some_and(|(_, revision)| u64::from(revision) >= known_revision) {
            Box::pin(node.catalog().read_barrier(CATALOG_TIMEOUT))
                .await
                .map_err(|_| moved_error(self.stream))?;
        }
        self.check(node)
    }
}

/// Builds the header of a call whose result is valid only in this node's generations of `streams`.
pub(crate) fn call_header(local: &NodeContext, to_node: u32, streams: &[StreamId]) -> Option<v1::ReadCall> {
    let generations = streams.iter().map(|stream| (stream.0, ReadGeneration::current(local, *stream).number));
    Some(v1::ReadCall {
        from: Some(local.local_node().to_hello()),
        to_node,
        generations: generations.collect(),
    })
}

/// Checks that this node has the generations that another node's call requires.
///
/// # Errors
/// NOT_LEADER.
pub fn check_call(node: &NodeContext, call: Option<&v1::ReadCall>) -> Result<(), ApiError> {
    let mut required = call.into_iter().flat_map(|call| &call.generations);
    required
        .try_for_each(|(&stream, &number)| ReadGeneration { stream: StreamId(stream), number }.check(node))
}
