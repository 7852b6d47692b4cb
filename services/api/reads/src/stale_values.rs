//! Hides *stale values*: those that this node still stores although other nodes have purged their tombstones.
//!
//! A disk rollback can bring them back. Until log compaction has processed such a lane, each read leaves out the values
//! at whose offsets another replica has a hole. One up-to-date replica suffices. Without one, all replicas must respond.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use meridian_batch::{BatchError, BatchLimits, BatchView, clear_transactional_flag, decode_batch};
use meridian_shard::LaneCompaction;
use meridian_storage::index::TransactionStatus;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Hlc, Lane, NodeId, Offset};
use meridian_wire::{ApiError, Reason};

use crate::blocking::run_blocking;
use crate::bucket::bucket_wait::{unless_waiting_for_bucket, wait_for_bucket};
use crate::compaction_progress::{LaneProgress, LanePurge};
use crate::lane_read::{LaneBatch, damaged_batch_error};
use crate::local_batches::retain_events;
use crate::peers::PeerError;
use crate::reads::ReadRouter;
use crate::residency::other_nodes_of_stream;

/// Shorter than the timeout of a peer's request.
const CATALOG_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
const BYTES_PER_READ: usize = 1 << 20;

/// Waits until this node knows of a purge. Before that, it could read values from a replaced manifest or a stale lane.
///
/// # Errors
/// NOT_READY.
pub async fn wait_for_purge(reads: &ReadRouter, lane: Lane, generation: u64) -> Result<(), ApiError> {
    let mut applied = reads.catalog().watch_applied_entry_count();
    let known = applied.wait_for(|_| {
        reads
            .catalog()
            .state()
            .compaction_horizon(lane.stream)
            .is_some_and(|horizon| horizon.purge_generation >= generation)
    });
    if tokio::time::timeout(CATALOG_WAIT_TIMEOUT, known).await.is_ok_and(|result| result.is_ok()) {
        return Ok(());
    }
    let message = format!("this node does not know of the last log compaction of lane {lane} yet; try again");
    Err(ApiError::new(Reason::NotReady, message))
}

/// Fails if another node knows of a purge that neither this node's catalog nor its lane has reached. A purge waits for every
/// node, so an ordinary restart passes this check, even without a catalog majority.
pub(crate) async fn check_no_missed_purge(reads: &ReadRouter, lane: Lane) -> Result<(), ApiError> {
    let (catalog, mut purges) = (reads.catalog().state(), reads.peer_purges().subscribe());
    let horizon = catalog.compaction_horizon(lane.stream);
    if horizon.is_some() || catalog.compaction_policy(lane.stream).is_some() {
        let _ = purges.wait_for(Option::is_some).await;
    }
    let purged = purges.borrow().as_ref().and_then(|purges| purges.get(&lane.stream).copied());
    let Some(generation) = purged.filter(|_| lane.partition != ORDER_PARTITION) else { return Ok(()) };
    let is_unaffected = horizon.is_some_and(|horizon| {
        horizon.generation >= generation
            && horizon.compact_before.next(lane.origin, lane.partition) == Offset::ZERO
    });
    let reader = reads.shard_host().reader();
    if is_unaffected
        || run_blocking(move || LaneProgress::load(&reader, lane)).await?.generation >= generation
    {
        return Ok(());
    }
    wait_for_purge(reads, lane, generation).await
}

/// Whether this node is a member of the lane's shard, even if it serves no reads at the moment.
pub fn is_replica_of(reads: &ReadRouter, lane: Lane) -> bool {
    members_of(reads, lane).contains(&reads.local_node().node)
}

fn members_of(reads: &ReadRouter, lane: Lane) -> Vec<NodeId> {
    reads
        .shard_of(lane)
        .map_or_else(Vec::new, |shard| reads.region().readable_replicas(shard).replica_set_members)
}

/// Whether a later read of this node's replica can return stale values.
///
/// # Errors
/// The index cannot be read.
pub async fn is_lane_stale(reads: &ReadRouter, lane: Lane) -> Result<bool, ApiError> {
    let Some(purge) = LanePurge::covering(&reads.catalog().state(), lane, Offset::ZERO) else {
        return Ok(false);
    };
    let (reader, can_grow) = (reads.shard_host().reader(), reads.has_live_origin(lane));
    run_blocking(move || {
        let progress = LaneProgress::load(&reader, lane)?;
        // A lane's last events can be lost with their origin.
        let state = if can_grow { None } else { reader.lane_state(lane)? };
        let end = state.map_or(purge.before, |state| state.end_offset.min(purge.before));
        Ok(!progress.has_reached(purge.generation, end))
    })
    .await
}

pub(crate) async fn read_without_stale_values(
    reads: &ReadRouter,
    purge: LanePurge,
    lane: Lane,
    from: Offset,
    limit: usize,
) -> Result<(Vec<LaneBatch>, Offset), ApiError> {
    let is_stale = is_lane_stale(reads, lane).await?;
    let (batches, end) = reads.read_stored(lane, from, limit).await?;
    if !is_stale {
        return Ok((batches, end));
    }
    let mut read = StaleRead::new(batches, from, purge);
    if !read.unchecked.is_empty() {
        Box::pin(compare_with_replicas(reads, lane, limit, &mut read)).await?;
    }
    let batches = run_blocking(move || Ok(read.into_batches())).await?;
    Ok((batches.map_err(|error| damaged_batch_error(lane, from, &error))?, end))
}

/// Runs [`remove_stale_values`] on each of the region's replicas. One success suffices, because their holes add up.
///
/// # Errors
/// NOT_READY.
pub async fn remove_stale_values_in_region(reads: &ReadRouter, lane: Lane) -> Result<(), ApiError> {
    let Some(purge) = LanePurge::covering(&reads.catalog().state(), lane, Offset::ZERO) else {
        return Ok(());
    };
    let mut result = Err("it has no replica".to_owned());
    for node in members_of(reads, lane) {
        let removal = match node == reads.local_node().node {
            true => Box::pin(remove_stale_values(reads, lane)).await.map_err(PeerError::Rejected),
            false => Box::pin(reads.peers().remove_stale_values(node, lane, purge.generation)).await,
        };
        result = result.or(removal.map_err(|error| match error {
            PeerError::Rejected(error) => format!("node {node}: {}", error.message),
            PeerError::Unreachable(problem) => format!("node {node}: {problem}"),
        }));
    }
    result.map_err(|problem| {
        ApiError::new(Reason::NotReady, format!("cannot remove deleted keys from lane {lane}: {problem}"))
    })
}

/// Removes from this node's replica what its reads hide. Unlike a pass of log compaction, this works after a divergence.
///
/// # Errors
/// NOT_READY, DAMAGED.
pub async fn remove_stale_values(reads: &ReadRouter, lane: Lane) -> Result<(), ApiError> {
    let Some(purge) = LanePurge::covering(&reads.catalog().state(), lane, Offset::ZERO) else {
        return Ok(());
    };
    if !reads.shard_of(lane).is_some_and(|shard| reads.region().serves_reads(shard)) {
        return Err(ApiError::new(Reason::NotReady, "its replica serves no reads yet; try again"));
    }
    if !is_lane_stale(reads, lane).await? {
        return Ok(());
    }
    let mut kept =
        LaneCompaction { lane, before: Offset::ZERO, survivors: Default::default(), untouched: Vec::new() };
    while kept.before < purge.before {
        let (mut batches, _) = Box::pin(reads.read_local(lane, kept.before, BYTES_PER_READ)).await?;
        batches.retain(|batch| kept.before < batch.next_offset() && batch.next_offset() <= purge.before);
        if batches.is_empty() {
            break;
        }
        for batch in batches {
            if kept.before < batch.previous_end() {
                kept.untouched.push(kept.before..batch.previous_end());
            }
            kept.before = batch.next_offset();
            if BatchView::new(&batch.batch).is_ok_and(|view| !view.is_transactional() && !view.is_control()) {
                kept.survivors.insert_range(batch.base_offset.0..kept.before.0);
            } else if !batch.is_filler() {
                kept.untouched.push(batch.base_offset..kept.before);
            }
        }
    }
    let result = Box::pin(reads.shard_host().compact_lanes(vec![kept])).await;
    result.map(drop).map_err(|error| ApiError::new(Reason::NotReady, error.to_string()))
}

async fn compare_with_replicas(
    reads: &ReadRouter,
    lane: Lane,
    limit: usize,
    read: &mut StaleRead,
) -> Result<(), ApiError> {
    let region = reads.shard_host().local_origin().region;
    let members = members_of(reads, lane);
    let mut nodes = other_nodes_of_stream(reads, lane.stream);
    nodes.retain(|(other, node)| *other != region || members.contains(node));
    nodes.sort_by_key(|(_, node)| reads.unreachable_nodes().contains(*node));
    let mut result = Ok(());
    for (_, node) in nodes {
        match Box::pin(compare_with_replica(reads, node, lane, limit, read)).await {
            Ok(()) if read.unchecked.is_empty() => return Ok(()),
            Ok(()) => {}
            Err(error) => {
                tracing::debug!(%lane, %node, ?error, "failed to compare a stale lane with another replica");
                let message = format!(
                    "this node may have deleted keys in lane {lane}, and cannot compare it with node {node}; try again, \
                     or start or remove that node"
                );
                result = Err(ApiError::new(Reason::NotReady, message));
            }
        }
    }
    result
}

async fn compare_with_replica(
    reads: &ReadRouter,
    node: NodeId,
    lane: Lane,
    limit: usize,
    read: &mut StaleRead,
) -> Result<(), PeerError> {
    let mut next = read.unchecked.start;
    while next < read.unchecked.end {
        let remote_read = Box::pin(reads.peers().read_stored_lane(node, lane, next, limit as u64));
        let (batches, is_stale) = match unless_waiting_for_bucket(remote_read).await {
            Ok(response) => response?,
            // A wait restarts the whole read, which never ends if the replica cannot cache all of its parts.
            Err(_) if read.truncate(next) => break,
            Err(wait) => {
                wait_for_bucket(wait).await;
                continue;
            }
        };
        match read.compare(&batches, is_stale) {
            Some(end) if end > next => next = end,
            _ => break,
        }
    }
    Ok(())
}

/// The batches of a stale lane, and what other replicas have shown about them. Performs no I/O.
struct StaleRead {
    batches: Vec<LaneBatch>,
    from: Offset,
    /// The offsets that the purge covers, and that no up-to-date replica has returned yet.
    unchecked: Range<Offset>,
    removed: BTreeSet<Offset>,
}

fn has_committed_events(batch: &LaneBatch) -> bool {
    batch.event_count > 0
        && batch.transaction_status == TransactionStatus::Committed
        && !batch.is_marker_or_aborted()
}

impl StaleRead {
    fn new(batches: Vec<LaneBatch>, from: Offset, purge: LanePurge) -> Self {
        let is_covered = |batch: &&LaneBatch| {
            has_committed_events(batch)
                && batch.next_offset() <= purge.before
                && Hlc(batch.hlc).time() <= purge.newest_event_time
        };
        let start = batches.iter().find(is_covered).map_or(from, |first| first.base_offset);
        let end = batches.iter().rfind(is_covered).map_or(from, LaneBatch::next_offset);
        Self { batches, from, unchecked: start..end, removed: BTreeSet::new() }
    }

    /// Drops the batches that end after `end`. Does nothing and returns false if no event would remain.
    fn truncate(&mut self, end: Offset) -> bool {
        let is_kept = |batch: &LaneBatch| has_committed_events(batch) && batch.next_offset() <= end;
        let Some(last) = self.batches.iter().rposition(is_kept) else { return false };
        self.unchecked.end = self.unchecked.end.min(self.batches[last].next_offset());
        self.batches.truncate(last + 1);
        true
    }

    /// Records the holes of another replica's read, and returns its end. Ignores a read of another history.
    fn compare(&mut self, remote: &[LaneBatch], is_stale: bool) -> Option<Offset> {
        let overlapping = |Range { start, end }: Range<Offset>| {
            let later = &self.batches[self.batches.partition_point(|batch| batch.next_offset() <= start)..];
            let end = end.min(self.unchecked.end);
            later
                .iter()
                .take_while(move |batch| batch.base_offset < end)
                .filter(|batch| has_committed_events(batch))
        };
        let differs = |other: &LaneBatch| {
            has_committed_events(other)
                && overlapping(other.base_offset..other.next_offset()).any(|local| local.hlc != other.hlc)
        };
        if remote.iter().any(differs) {
            return None;
        }
        let mut checked_end = self.unchecked.start;
        for other in remote {
            let hole = other.hole();
            for local in overlapping(hole.clone()) {
                self.removed.extend(
                    (local.base_offset.max(hole.start).0..local.next_offset().min(hole.end).0).map(Offset),
                );
            }
            if !is_stale && other.previous_end() <= checked_end {
                checked_end = checked_end.max(other.next_offset());
            }
        }
        self.unchecked.start = checked_end;
        remote.last().map(LaneBatch::next_offset)
    }

    /// Keeps all tombstones, because the values before them can be in the other replicas' gaps.
    fn into_batches(mut self) -> Result<Vec<LaneBatch>, BatchError> {
        let mut visible = Vec::with_capacity(self.batches.len());
        for batch in self.batches {
            if self.removed.range(batch.base_offset..batch.next_offset()).next().is_none() {
                visible.push(batch);
                continue;
            }
            let records = decode_batch(
                clear_transactional_flag(batch.batch.clone()),
                &BatchLimits::FOR_STORED_BATCHES,
            )?;
            for tombstone in records.filter(|record| record.event.value.is_none()) {
                self.removed.remove(&tombstone.offset);
            }
            visible.extend(retain_events(&batch, self.from, |offset| !self.removed.contains(&offset))?);
        }
        Ok(visible)
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, with_offset_and_epoch};
    use meridian_types::{LogEpoch, Timestamp};

    use super::*;

    /// Two values and a tombstone.
    fn batch(base: u64, time: u64) -> LaneBatch {
        let mut builder = BatchBuilder::new(Codec::None);
        for value in [Some("a"), Some("b"), None] {
            builder.push(&Event { value: value.map(Into::into), ..Event::default() }).unwrap();
        }
        let batch = with_offset_and_epoch(builder.build().unwrap(), Offset(base), LogEpoch(0));
        LaneBatch {
            event_count: 3,
            hlc: Hlc::at(Timestamp(time)).0,
            batch,
            ..LaneBatch::gap_before(Offset(base))
        }
    }

    fn hole(start: u64, end: u64) -> LaneBatch {
        LaneBatch::filler(Offset(start)..Offset(end), 0, LogEpoch(0))
    }

    /// Returns the visible offsets, and whether more replicas are needed. The last batch was written after the rollback.
    fn read(replicas: &[(Vec<LaneBatch>, bool)]) -> (Vec<u64>, bool) {
        let purge = LanePurge { generation: 1, before: Offset(20), newest_event_time: Timestamp(5) };
        let mut read = StaleRead::new(vec![batch(0, 1), batch(3, 2), batch(6, 9)], Offset::ZERO, purge);
        for (batches, is_stale) in replicas {
            read.compare(batches, *is_stale);
        }
        let (needs_more, batches) = (!read.unchecked.is_empty(), read.into_batches().unwrap());
        assert!(crate::lane_read::is_complete(&batches, Offset::ZERO));
        let events = batches.iter().filter(|batch| !batch.is_filler());
        (events.flat_map(|batch| batch.base_offset.0..batch.next_offset().0).collect(), needs_more)
    }

    #[test]
    fn holes_hide_values_but_neither_tombstones_nor_newer_events() {
        assert_eq!(read(&[(vec![hole(0, 20)], false)]), (vec![2, 5, 6, 7, 8], false));
    }

    #[test]
    fn holes_of_stale_replicas_add_up() {
        let first = retain_events(&batch(0, 1), Offset::ZERO, |offset| offset.0 == 1).unwrap();
        assert_eq!(
            read(&[(first, true), (vec![batch(0, 1), hole(3, 20)], true)]),
            (vec![1, 2, 5, 6, 7, 8], true)
        );
    }

    #[test]
    fn truncated_read_has_only_compared_batches() {
        let purge = LanePurge { generation: 1, before: Offset(20), newest_event_time: Timestamp(5) };
        for is_stale in [false, true] {
            let mut read = StaleRead::new(vec![batch(0, 1), batch(3, 2)], Offset::ZERO, purge);
            assert!(!read.truncate(Offset(2)));
            let end = read.compare(&[batch(0, 1), hole(3, 4)], is_stale).unwrap();
            assert!(read.truncate(end));
            assert_eq!(read.unchecked.is_empty(), !is_stale);
            assert_eq!(read.into_batches().unwrap().last().unwrap().next_offset(), Offset(3));
        }
    }

    #[test]
    fn gaps_and_other_histories_prove_nothing() {
        assert_eq!(read(&[(vec![hole(3, 20)], false)]), (vec![0, 1, 2, 5, 6, 7, 8], true));
        assert_eq!(read(&[(vec![hole(0, 3), batch(3, 4)], false)]), (Vec::from_iter(0..9), true));
    }
}
