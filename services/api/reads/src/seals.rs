//! Seals a stream in all of this region's shards after partitions were added, and combines the seals into a barrier
//! (docs/internals/stream-order.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_region::LeaderLocation;
use meridian_shard::BarrierRequest;
use meridian_storage::StateRow;
use meridian_storage::partition_barrier::{BarrierRowKind, PartitionBarrier};
use meridian_types::limits::PARTITIONS;
use meridian_types::{NodeId, Partition, ShardId, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::local_replicas::run_blocking;
use crate::reads::ReadRouter;

/// How long a leader waits for a seal to be committed. Shorter than the requesting node's timeout.
const SEAL_TIMEOUT: Duration = Duration::from_secs(1);
const SEAL_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Answers the barrier requests of this node's shards. Never returns.
pub async fn run_barrier_requests(reads: ReadRouter) {
    let mut tasks = JoinSet::new();
    while let Some(request) = reads.shard_host().barrier_requests().receive().await {
        while tasks.try_join_next().is_some() {}
        tasks.spawn(answer_request(reads.clone(), request));
    }
}

async fn answer_request(reads: ReadRouter, request: BarrierRequest) {
    let BarrierRequest { stream, partition_count, mut reply } = request;
    loop {
        let barrier = tokio::select! {
            biased;
            () = reply.closed() => break,
            barrier = Box::pin(collect_seals(&reads, stream, partition_count)) => barrier,
        };
        if let Some(barrier) = barrier {
            let _ = reply.send(barrier);
            return;
        }
        sleep(SEAL_RETRY_INTERVAL).await;
    }
    tracing::warn!(%stream, "a stream cannot switch to its new partition count, because one of its shards cannot be written; \
        publishes to the stream are rejected until that shard recovers");
}

/// Returns `None` if a shard cannot be sealed now.
pub(crate) async fn collect_seals(
    reads: &ReadRouter,
    stream: StreamId,
    partition_count: u32,
) -> Option<PartitionBarrier> {
    let (catalog, origin) = (reads.catalog().state(), reads.shard_host().local_origin());
    let range = catalog.shard_range(origin, catalog.stream(stream)?.shard_set_shards)?;
    let shards: BTreeSet<ShardId> = (0..partition_count)
        .map(|no| ShardId { origin, no: range.shard_of(stream, Partition(no)) })
        .collect();
    let mut shards_by_leader: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for shard in shards {
        let leader = match reads.region().leader_location(shard) {
            LeaderLocation::Local(_) => reads.local_node().node,
            LeaderLocation::Remote(node) => node,
            LeaderLocation::NoLeader => return None,
        };
        shards_by_leader.entry(leader).or_default().push(shard);
    }
    let mut calls = Vec::new();
    for (node, shards) in shards_by_leader {
        calls.push(async move {
            if node == reads.local_node().node {
                return seal_local_shards(reads, shards, stream, partition_count).await;
            }
            let value =
                Box::pin(reads.peers().seal_lanes(node, &shards, stream, partition_count)).await.ok()?;
            PartitionBarrier::from_row(&StateRow {
                key: BarrierRowKind::Seal.key(stream, partition_count).into(),
                value,
            })
        });
    }
    combine(partition_count, join_all(calls).await)
}

/// Implements `SealLanes`.
///
/// # Errors
/// INVALID_ARGUMENT, or NOT_LEADER if a shard cannot be sealed now.
pub async fn handle_seal_lanes(
    reads: &ReadRouter,
    shards: Vec<ShardId>,
    stream: StreamId,
    partition_count: u32,
) -> Result<v1::SealLanesResponse, ApiError> {
    if partition_count > PARTITIONS {
        let message = format!("invalid partition count {partition_count}: the limit is {PARTITIONS}");
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    let Some(seal) = seal_local_shards(reads, shards, stream, partition_count).await else {
        let message = format!("this node cannot seal the lanes of stream {stream} now; try again");
        return Err(ApiError::new(Reason::NotLeader, message));
    };
    Ok(v1::SealLanesResponse { seal: seal.to_row(BarrierRowKind::Seal, stream).value })
}

/// Seals a stream in shards that this node leads, and combines their seals. Returns `None` unless all are committed.
async fn seal_local_shards(
    reads: &ReadRouter,
    shards: Vec<ShardId>,
    stream: StreamId,
    partition_count: u32,
) -> Option<PartitionBarrier> {
    let (deadline, mut seals) = (Instant::now() + SEAL_TIMEOUT, Vec::new());
    for shard in shards {
        seals.push(seal_local_shard(reads, shard, stream, partition_count));
    }
    combine(partition_count, timeout_at(deadline, join_all(seals)).await.ok()?)
}

fn combine(partition_count: u32, seals: Vec<Option<PartitionBarrier>>) -> Option<PartitionBarrier> {
    let mut barrier = PartitionBarrier::empty(partition_count);
    for seal in seals {
        barrier.add_seal(&seal?);
    }
    Some(barrier)
}

async fn seal_local_shard(
    reads: &ReadRouter,
    shard: ShardId,
    stream: StreamId,
    partition_count: u32,
) -> Option<PartitionBarrier> {
    let LeaderLocation::Local(leader) = reads.region().leader_location(shard) else { return None };
    let (reader, key) = (reads.shard_host().reader(), BarrierRowKind::Seal.key(stream, partition_count));
    let read_seal = move || reader.state_rows(shard, &key, None, 1);
    // A retry must not wait for the shard's newer frames, or it might never succeed on a slow disk.
    let mut rows = run_blocking(read_seal.clone()).await.ok()?;
    if rows.is_empty() {
        leader.seal_lanes(stream, partition_count).await?;
        rows = run_blocking(read_seal).await.ok()?;
    }
    PartitionBarrier::from_row(rows.first()?)
}
