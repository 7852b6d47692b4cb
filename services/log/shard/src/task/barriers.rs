//! Writes a leader's seals and partition barriers, and decides which batches must wait for a barrier
//! (docs/internals/stream-order.md). Also writes era fences and [retry rows](crate::retry_rows).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_batch::{BatchLimits, decode_batch};
use meridian_storage::StateRow;
use meridian_storage::index::{Index, IndexError};
use meridian_storage::partition_barrier::{
    BACKUP_ERA_FENCE, BarrierRowKind, PartitionBarrier, parse_barrier_key,
};
use meridian_types::home::{ORDER_PARTITION, StreamHome};
use meridian_types::{
    Hlc, Incarnation, Lane, LeaderEpoch, Offset, Origin, Partition, ShardId, StreamId, TenantId, Timestamp,
};
use tokio::sync::oneshot;

use super::ShardTaskState;
use crate::handle::ShardRequest;
use crate::keyed_publish::AppendedKeys;
use crate::pending_requests::ReplyChannel;
use crate::retry_rows::{
    MAX_RETRY_ROWS_PER_SPAN, expects_late_events, fingerprint, retry_row, retry_rows_prefix,
};
use crate::{
    LaneEra, PublishAck, PublishRejection, ReplicaInput, RequestId, ShardKind, ShardPublishRequest,
    StoreStateRowsRequest,
};

/// The seals and barriers in a leader's log, including uncommitted ones. Rebuilt in each epoch.
#[derive(Default)]
pub(super) struct LeaderBarriers {
    epoch: Option<LeaderEpoch>,
    /// The higher of [`last_recovered_hlc`] and the HLCs of copied barriers that were ahead of the log.
    recovered_hlc: Option<Hlc>,
    /// The stream and partition count of every seal.
    seals: BTreeSet<(StreamId, u32)>,
    /// The partition count of each stream's last barrier. Loaded on demand.
    barrier_counts: BTreeMap<StreamId, u32>,
    /// The revision of each stream's last move fence from an earlier epoch. This node's catalog has those of this epoch.
    fenced_revisions: BTreeMap<StreamId, u32>,
    /// Like `fenced_revisions`, for the fences of moves to other shards.
    fenced_copy_revisions: BTreeMap<StreamId, u32>,
    /// The era of each stream's last era fence.
    fenced_eras: BTreeMap<StreamId, u32>,
    /// The number of retry rows, by lane and start of the span. Loaded on demand.
    retry_row_counts: BTreeMap<(Lane, Offset), usize>,
}

/// A batch that needs a retry row if the replica appends it.
pub(super) struct PossibleRetry {
    lane: Lane,
    stored_partition: Partition,
    span_start: Offset,
    offset: Offset,
    batch: Bytes,
    is_repartitioned: bool,
}

/// Returns the highest HLC in the shard's past incarnations, which a leader recovers before it receives publishes.
fn last_recovered_hlc(index: &Index, shard: ShardId) -> Result<Option<Hlc>, IndexError> {
    let mut hlc: Option<Hlc> = None;
    for incarnation in (1..shard.origin.incarnation.0).map(Incarnation) {
        let past = ShardId { origin: Origin { incarnation, ..shard.origin }, ..shard };
        hlc = hlc.max(index.last_applied_frame(past)?.map(|frame| frame.hlc));
    }
    Ok(hlc)
}

impl LeaderBarriers {
    /// Returns the time for a new batch, which follows the recovered events even if the clock is behind them.
    pub(super) fn publish_time(&self, now: Timestamp) -> Timestamp {
        self.recovered_hlc.map_or(now, |hlc| now.max(Timestamp(hlc.time().0 + 1)))
    }

    fn sealed_count(&self, stream: StreamId) -> u32 {
        self.seals.range((stream, 0)..=(stream, u32::MAX)).next_back().map_or(0, |(_, count)| *count)
    }
}

impl ShardTaskState {
    /// Returns whether this replica can append rows. If so, `barriers` is up to date afterwards.
    fn load_seals(&mut self) -> bool {
        if self.task.kind != ShardKind::Origin || !self.task.replica.accepts_writes() {
            return false;
        }
        let epoch = self.task.replica.leader_epoch();
        if self.barriers.epoch != epoch {
            let seals = self.stored_barrier_keys(&[BarrierRowKind::Seal as u8]);
            let mut fenced_revisions = BTreeMap::new();
            fenced_revisions.extend(self.stored_barrier_keys(&[BarrierRowKind::MoveFence as u8]));
            self.barriers = LeaderBarriers { epoch, seals, fenced_revisions, ..LeaderBarriers::default() };
            let copy_fences = self.stored_barrier_keys(&[BarrierRowKind::CopyFence as u8]);
            self.barriers.fenced_copy_revisions.extend(copy_fences);
            let era_fences = self.stored_barrier_keys(&[BarrierRowKind::EraFence as u8]);
            self.barriers.fenced_eras.extend(era_fences);
            match last_recovered_hlc(&self.task.index, self.task.shard) {
                Ok(hlc) => self.barriers.recovered_hlc = hlc,
                Err(error) => self.fail_fatally(format!("the index cannot be read: {error}")),
            }
            self.appended_keys = AppendedKeys::default();
            if self.task.placement.accepts_internal_writes(self.task.shard)
                && let Some(claim) = self.claim_for_missing_batch()
            {
                self.append_row(claim.to_row(), Timestamp(0));
                self.appended_keys.record(self.task.replica.log_end().seq, claim);
            }
        }
        true
    }

    /// Returns the revision of the stream's home that this node must know before it appends events, or 0.
    pub(super) fn fenced_home_revision(&mut self, stream: StreamId) -> u64 {
        self.load_seals();
        self.barriers.fenced_revisions.get(&stream).copied().map_or(0, u64::from)
    }

    /// Returns the stream's write revision that this node must know before it appends any batch, or 0.
    pub(super) fn fenced_copy_revision(&mut self, stream: StreamId) -> u64 {
        self.load_seals();
        self.barriers.fenced_copy_revisions.get(&stream).copied().map_or(0, u64::from)
    }

    /// Returns the era of a batch's lane, unless a restore forbids the batch. Appends the era's fence if it is missing.
    pub(super) fn enter_era(&mut self, publish: &ShardPublishRequest) -> Result<LaneEra, PublishRejection> {
        let (stream, partition, shard) = (publish.stream, publish.partition, self.task.shard);
        let (era, fence) =
            self.task.placement.era_and_fence(Lane { stream, partition, origin: shard.origin });
        if !era.is_restoring && publish.position.is_some_and(|position| position.original_hlc.is_some()) {
            return Err(PublishRejection::NotLeader);
        }
        if partition == ORDER_PARTITION || !self.load_seals() {
            return Ok(era);
        }
        if era.is_restoring && publish.position.is_none() {
            return Err(PublishRejection::StreamRestoring);
        }
        let fenced_era = self.barriers.fenced_eras.get(&stream).copied().unwrap_or(0);
        if fence < fenced_era {
            return Err(PublishRejection::NotLeader);
        }
        if fence > fenced_era {
            let is_from_backup = publish.position.is_some_and(|position| position.original_hlc.is_some());
            self.append_era_fence(stream, fence, is_from_backup);
        }
        Ok(era)
    }

    pub(super) fn append_era_fence(&mut self, stream: StreamId, era: u32, is_from_backup: bool) {
        if self.load_seals()
            && self.task.placement.accepts_internal_writes(self.task.shard)
            && self.barriers.fenced_eras.get(&stream).is_none_or(|fenced| *fenced < era)
        {
            self.barriers.fenced_eras.insert(stream, era);
            let key = BarrierRowKind::EraFence.key(stream, era).into();
            let value = Bytes::from_static(if is_from_backup { BACKUP_ERA_FENCE } else { &[1] });
            self.append_row(StateRow { key, value }, Timestamp(0));
        }
    }

    fn stored_barrier_keys(&self, prefix: &[u8]) -> BTreeSet<(StreamId, u32)> {
        match self.task.index.state_rows(self.task.shard, prefix, None, usize::MAX) {
            Ok(rows) => rows.iter().filter_map(|row| parse_barrier_key(&row.key)).collect(),
            Err(error) => {
                self.fail_fatally(format!("the index cannot be read: {error}"));
                BTreeSet::new()
            }
        }
    }

    /// Returns the partition count whose barrier must be appended before a batch of events, if any. Also marks the
    /// batch's partition count as outdated if a seal has a higher one.
    pub(super) fn missing_barrier(
        &mut self,
        publish: &mut ShardPublishRequest,
    ) -> Result<Option<u32>, PublishRejection> {
        if !self.load_seals() {
            return Ok(None);
        }
        let stream = publish.stream;
        let mut count = self.barriers.sealed_count(stream);
        if let Some((known_count, has_grown)) = self.task.placement.partitions_for_barrier(stream) {
            // The catalog of the node that received the batch may be newer.
            let newest_count =
                publish.partitioning.map_or(0, |sent| sent.current_partitions).max(known_count);
            if has_grown || newest_count > known_count {
                count = count.max(newest_count);
            }
            if publish.partition.0 >= count.max(known_count) {
                return Err(PublishRejection::NotLeader);
            }
        }
        if count == 0 {
            return Ok(None);
        }
        if let Some(partitioning) = &mut publish.partitioning {
            partitioning.current_partitions = partitioning.current_partitions.max(count);
        }
        if self.barriers.barrier_counts.get(&stream) != Some(&count) {
            if self.stored_barrier_keys(&BarrierRowKind::Barrier.key(stream, count)).is_empty() {
                return Ok(self.task.placement.accepts_events(self.task.shard).then_some(count));
            }
            // A barrier that a move has copied did not advance this shard's clock.
            let key = BarrierRowKind::Barrier.key(stream, count);
            let rows = self
                .task
                .index
                .state_rows(self.task.shard, &key, None, 1)
                .map_err(|_| PublishRejection::NotLeader)?;
            let hlc = rows.first().and_then(PartitionBarrier::from_row).map(|barrier| barrier.hlc);
            self.barriers.recovered_hlc =
                self.barriers.recovered_hlc.max(hlc.filter(|hlc| *hlc > self.task.replica.last_hlc()));
            self.barriers.barrier_counts.insert(stream, count);
        }
        Ok(None)
    }

    pub(super) fn request_barrier(&self, stream: StreamId, partition_count: u32) {
        let (queue, weak_sender) = (self.task.barrier_requests.clone(), self.weak_inbox_sender.clone());
        tokio::spawn(async move {
            let barrier = queue.request(stream, partition_count).await;
            if let Some(requests) = weak_sender.upgrade() {
                let _ = requests.send(ShardRequest::BarrierCollected(stream, barrier)).await;
            }
        });
    }

    /// Appends a seal, unless the log already has it or restored batches may still follow.
    pub(super) fn append_seal(&mut self, stream: StreamId, partition_count: u32) {
        let first_lane = Lane { stream, partition: Partition(0), origin: self.task.shard.origin };
        if self.load_seals()
            && self.task.placement.write_state(stream).revision >= self.fenced_copy_revision(stream)
            && !self.task.placement.era(first_lane).is_restoring
            && self.task.placement.accepts_internal_writes(self.task.shard)
            && self.barriers.seals.insert((stream, partition_count))
        {
            let replica = &self.task.replica;
            let generation = self.task.placement.active_generation(stream);
            let lanes = (0..partition_count).map(|no| Lane { partition: Partition(no), ..first_lane });
            let ends = lanes
                .map(|lane| replica.next_offset(stream, generation.stored_lane(lane).partition))
                .collect();
            let seal = PartitionBarrier::seal(ends, replica.last_hlc(), self.barriers.recovered_hlc);
            self.append_row(seal.to_row(BarrierRowKind::Seal, stream), Timestamp(0));
        }
    }

    /// Appends a barrier, which moves the shard's HLC past those of all events before the barrier.
    pub(super) fn append_barrier(&mut self, stream: StreamId, barrier: &PartitionBarrier) {
        if self.load_seals()
            && self.task.placement.accepts_internal_writes(self.task.shard)
            && self.barriers.sealed_count(stream) <= barrier.partition_count()
        {
            self.barriers.barrier_counts.insert(stream, barrier.partition_count());
            self.append_row(
                barrier.to_row(BarrierRowKind::Barrier, stream),
                Timestamp(barrier.hlc.time().0 + 1),
            );
        }
    }

    /// Returns `None` unless a replaced home may have stored the batch too. Its producer must be loaded.
    pub(super) fn possible_retry(
        &mut self,
        publish: &ShardPublishRequest,
        stored_partition: Partition,
        home: &StreamHome,
        era: LaneEra,
    ) -> Option<PossibleRetry> {
        let (stream, partition, origin) = (publish.stream, publish.partition, self.task.shard.origin);
        let producer = publish.producer.filter(|_| home.term > 1 && publish.position.is_none())?;
        let span_start = home.ordered_end(partition, origin);
        let key = (stream, stored_partition, producer.id);
        let needs_row = self.task.replica.producers_mut()?.is_new_since(key, producer.epoch, span_start)
            && expects_late_events(home)
            // Retry rows need the same feature level as barriers.
            && self.task.placement.partitions_for_barrier(stream).is_some();
        needs_row.then(|| PossibleRetry {
            lane: Lane { stream, partition, origin },
            span_start,
            stored_partition,
            offset: self.task.replica.next_offset(stream, stored_partition).advanced_to_era(era.number),
            batch: publish.batch.clone(),
            is_repartitioned: publish.partitioning.is_some_and(|choice| choice.probed_home_term > 0),
        })
    }

    /// Appends the row of the batch that the replica has just handled, unless it was rejected or was a duplicate.
    pub(super) fn append_retry_row(
        &mut self,
        PossibleRetry { lane, stored_partition, span_start, offset, batch, is_repartitioned }: PossibleRetry,
    ) {
        if self.task.replica.next_offset(lane.stream, stored_partition) <= offset {
            return;
        }
        let (task, prefix) = (&self.task, retry_rows_prefix(lane, span_start));
        let count = self.barriers.retry_row_counts.entry((lane, span_start)).or_insert_with(|| {
            let rows = task.index.state_rows(task.shard, &prefix, None, MAX_RETRY_ROWS_PER_SPAN);
            rows.map_or(0, |rows| rows.len())
        });
        if *count < MAX_RETRY_ROWS_PER_SPAN
            && let Ok(records) = decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES)
        {
            *count += 1;
            self.append_row(retry_row(prefix, offset, fingerprint(records), is_repartitioned), Timestamp(0));
        }
    }

    /// Registers a write whose acknowledgement nobody awaits.
    pub(super) fn unanswered_request(&mut self) -> RequestId {
        let (reply, _) = oneshot::channel::<Result<PublishAck, PublishRejection>>();
        self.pending_requests.add(ReplyChannel::Publish(Box::new(reply)))
    }

    fn append_row(&mut self, row: StateRow, earliest_time: Timestamp) {
        let request_id = self.unanswered_request();
        let rows =
            StoreStateRowsRequest { request_id, tenant: TenantId(0), payload: StateRow::encode_all(&[row]) };
        self.step_at(ReplicaInput::StoreStateRows(rows), self.task.clock.now().max(earliest_time));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_storage::index::MemoryKeyValueStore;
    use meridian_storage::{ChainHash, Frame, FrameHeader, FrameLocation};

    use super::*;
    use crate::frame_index_update;
    use crate::tests_support::{TEST_SHARD, tick_frame};

    #[test]
    fn restored_shard_publishes_after_its_recovered_events() {
        let index = Index::open(Arc::new(MemoryKeyValueStore::new())).unwrap();
        let header = FrameHeader { hlc: Hlc::at(Timestamp(50)), ..tick_frame(1).header };
        let frame = Frame::build(header, ChainHash::GENESIS, Bytes::new());
        let location = FrameLocation { file_number: 0, byte_offset: 4096, len: 100 };
        index.apply(TEST_SHARD, &[frame_index_update(&frame, location)]).unwrap();
        for (incarnation, now, expected) in [(1, 10, 10), (2, 10, 51), (3, 10, 51), (2, 60, 60)] {
            let origin = Origin { incarnation: Incarnation(incarnation), ..TEST_SHARD.origin };
            let recovered_hlc = last_recovered_hlc(&index, ShardId { origin, ..TEST_SHARD }).unwrap();
            let barriers = LeaderBarriers { recovered_hlc, ..LeaderBarriers::default() };
            assert_eq!(barriers.publish_time(Timestamp(now)), Timestamp(expected));
        }
    }
}
