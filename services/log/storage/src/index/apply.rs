//! Applies consecutive frames of a shard to the index, in one write batch.
//!
//! A frame's effect depends only on the frame, the existing rows and the deletion log.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{
    Hlc, Lane, Offset, ProducerEpoch, ProducerId, Seq, ShardId, StreamId, TenantId, Timestamp,
};

use super::row_cache::RowCache;
use super::rows::{
    FrameLocationsRow, IndexRow, LaneFrameEntry, LaneFramesRow, LaneRow, MAX_FRAMES_PER_ROW, TimeIndexRow,
};
use super::state_rows::StateRowUpdates;
use super::transactions::{TransactionBatchRole, TransactionUpdates};
use super::{
    IndexError, KeyValueStore, KvBatch, LaneState, LastAppliedFrame, ProducerState, RecentProducerBatch,
    UsageRow, keys,
};
use crate::{ChainHash, FrameHeader, FrameKind, FrameLocation};

/// The parts of a committed, flushed frame that the index needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameIndexUpdate {
    pub header: FrameHeader,
    pub location: FrameLocation,
    /// The batch's idempotent producer, if any.
    pub producer: Option<BatchProducerInfo>,
    /// The batch's role in a transaction, if any.
    pub transaction: Option<TransactionBatchRole>,
    /// Highest timestamp in the batch; meaningful only for `Events` frames.
    pub max_timestamp: Timestamp,
    /// Encoded [`StateRow`](crate::StateRow)s; `None` for frame kinds that carry none.
    pub state_rows: Option<Bytes>,
}

/// Idempotent producer metadata of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchProducerInfo {
    pub id: ProducerId,
    pub epoch: ProducerEpoch,
    /// The sequence of the first event.
    pub first_sequence: i32,
    /// The sequence of the last event.
    pub last_sequence: i32,
}

/// Accumulates the index changes of consecutive frames, so that an index entry that many frames change is read and
/// written only once.
pub(super) struct FrameApplier<'a> {
    kv: &'a dyn KeyValueStore,
    cache: &'a mut RowCache,
    shard: ShardId,
    last_applied_frame: LastAppliedFrame,
    first_seq: Seq,
    locations: Vec<FrameLocation>,
    lanes: BTreeMap<Lane, LaneUpdate>,
    producers: BTreeMap<(Lane, ProducerId), ProducerState>,
    usage: BTreeMap<(TenantId, StreamId), UsageRow>,
    pub(super) state_rows: StateRowUpdates,
    transactions: TransactionUpdates,
    /// Locations of the frames whose events were deleted before they were applied.
    deleted_frames: Vec<FrameLocation>,
    batch: KvBatch,
}

/// The changes that the frames being applied make to one lane.
struct LaneUpdate {
    state: LaneState,
    /// The new rows, each with the offset of its first frame.
    rows: Vec<(Offset, LaneFramesRow)>,
    /// Whether the last frame was a gap. A row holds only consecutive offsets, so the next frame starts another.
    ends_in_gap: bool,
}

impl<'a> FrameApplier<'a> {
    /// Starts applying frames after the shard's last applied frame. Index entries found in `cache` are not read from
    /// the store.
    pub fn new(
        kv: &'a dyn KeyValueStore,
        cache: &'a mut RowCache,
        shard: ShardId,
    ) -> Result<Self, IndexError> {
        let initial_mark = LastAppliedFrame {
            seq: Seq::ZERO,
            log_epoch: Default::default(),
            hlc: Hlc::ZERO,
            chain_hash: ChainHash::GENESIS,
        };
        let last_applied_frame = cache.last_applied_frame(kv, shard)?.unwrap_or(initial_mark);
        Ok(Self {
            kv,
            cache,
            shard,
            last_applied_frame,
            first_seq: last_applied_frame.seq.next(),
            locations: Vec::new(),
            lanes: BTreeMap::new(),
            producers: BTreeMap::new(),
            usage: BTreeMap::new(),
            state_rows: StateRowUpdates::default(),
            transactions: TransactionUpdates::default(),
            deleted_frames: Vec::new(),
            batch: KvBatch::default(),
        })
    }

    /// Adds the next frame, or fails if it does not continue the log.
    pub fn add_frame(&mut self, frame: &FrameIndexUpdate, is_deleted: bool) -> Result<(), IndexError> {
        let header = &frame.header;
        let (shard, seq) = (self.shard, header.seq);
        if header.shard_id() != shard {
            return Err(IndexError::WrongShard {
                expected_shard: shard,
                actual_shard: header.shard_id(),
                seq,
            });
        }
        let expected_seq = self.last_applied_frame.seq.next();
        if seq != expected_seq {
            return Err(IndexError::OutOfOrder { shard, expected_seq, actual_seq: seq });
        }
        if !header.follows_chain_hash(self.last_applied_frame.chain_hash) {
            return Err(IndexError::ChainMismatch { shard, seq });
        }
        self.locations.push(frame.location);
        if header.kind == FrameKind::Events {
            let is_readable = self.add_to_lane(frame, is_deleted)?;
            self.update_producer_state(frame)?;
            if !header.is_copied() {
                self.add_to_usage(header)?;
            }
            if header.is_gap() {
                self.transactions.add_gap(
                    self.kv,
                    header.stored_lane(),
                    header.previous_end(),
                    &mut self.batch,
                )?;
            }
            if let Some(step) = frame.transaction
                && is_readable
            {
                let batch_position = (header.stored_lane(), header.base_offset, header.received_hlc());
                self.transactions.add(self.kv, batch_position, step, &mut self.batch)?;
            }
        }
        if let Some(payload) = &frame.state_rows {
            self.state_rows.add(seq, payload);
        }
        self.last_applied_frame = LastAppliedFrame {
            seq,
            log_epoch: header.log_epoch,
            hlc: header.hlc,
            chain_hash: header.chain_hash,
        };
        Ok(())
    }

    /// Returns the total payload bytes of a lane to which a frame was added.
    pub fn total_bytes(&self, lane: Lane) -> u64 {
        self.lanes.get(&lane).map_or(0, |update| update.state.total_bytes)
    }

    /// Returns whether the frame's events become readable.
    fn add_to_lane(&mut self, frame: &FrameIndexUpdate, is_deleted: bool) -> Result<bool, IndexError> {
        let (header, lane) = (&frame.header, frame.header.stored_lane());
        let (base, event_count, seq) = (header.base_offset, header.event_count, header.seq);
        if !self.lanes.contains_key(&lane) {
            let state = self.cache.lane_state(self.kv, lane)?.unwrap_or(LaneState {
                shard: self.shard,
                tenant: header.tenant,
                start_offset: Offset::ZERO,
                end_offset: Offset::ZERO,
                last_hlc: Hlc::ZERO,
                last_batch_max_timestamp: Timestamp(0),
                max_timestamp: Timestamp(0),
                total_bytes: 0,
                total_events: 0,
                dropped_bytes: 0,
                trailing_hole_len: 0,
            });
            self.lanes.insert(lane, LaneUpdate { state, rows: Vec::new(), ends_in_gap: false });
        }
        let Some(LaneUpdate { state, rows, ends_in_gap }) = self.lanes.get_mut(&lane) else {
            return Ok(true);
        };
        if state.shard != self.shard {
            return Err(IndexError::LaneShardMismatch {
                lane,
                expected_shard: state.shard,
                actual_shard: self.shard,
                seq,
            });
        }
        let hole_len = header.extension.hole_len;
        if base.0.checked_sub(hole_len) != Some(state.end_offset.0) {
            return Err(IndexError::LaneGap {
                lane,
                lane_end_offset: state.end_offset,
                batch_base_offset: base,
                seq,
            });
        }
        let end_offset = match base.0.checked_add(u64::from(event_count)) {
            Some(end_offset) if event_count > 0 => Offset(end_offset),
            _ => return Err(IndexError::InvalidEventCount { lane, seq, event_count }),
        };
        // Only a prefix of a lane can be deleted.
        let is_readable = !header.is_gap() && (!is_deleted || !state.is_empty());
        let compacted_len = std::mem::take(&mut state.trailing_hole_len);
        let hole_len = hole_len + compacted_len.min(state.end_offset.0 - state.start_offset.0);
        let entry = LaneFrameEntry { event_count, seq, location: frame.location };
        let is_copied = header.is_copied();
        let follows_gap = std::mem::replace(ends_in_gap, header.is_gap());
        match rows.last_mut() {
            // The frame of a gap stays live until the events before it are deleted.
            _ if header.is_gap() && !state.is_empty() => {}
            _ if !is_readable => {
                state.start_offset = end_offset;
                state.dropped_bytes = state.dropped_bytes.saturating_add(u64::from(header.payload_bytes()));
                self.deleted_frames.push(frame.location);
            }
            Some((_, row))
                if hole_len == 0
                    && !follows_gap
                    && row.is_copied == is_copied
                    && row.frames.len() < MAX_FRAMES_PER_ROW =>
            {
                row.frames.push(entry)
            }
            _ => rows.push((
                base,
                LaneFramesRow { shard_no: self.shard.no, hole_len, is_copied, frames: vec![entry] },
            )),
        }
        // Index a batch by time only if it raises the lane's maximum timestamp. A time lookup returns the first batch
        // at or after a given time, so it never returns any other batch.
        if state.total_events == 0 || frame.max_timestamp > state.max_timestamp {
            self.batch.put(
                TimeIndexRow::COLUMN_FAMILY,
                keys::time_index_key(lane, frame.max_timestamp),
                TimeIndexRow(base).encode(),
            );
            state.max_timestamp = frame.max_timestamp;
        }
        state.end_offset = end_offset;
        // A gap's HLC is only a lower bound, and must not make the earlier events expire.
        state.last_hlc =
            if header.is_gap() { state.last_hlc.max(header.received_hlc()) } else { header.received_hlc() };
        state.last_batch_max_timestamp = frame.max_timestamp;
        let original_len = header.original().payload_bytes();
        state.total_bytes = state.total_bytes.saturating_add(u64::from(original_len));
        state.record_resized_frame(original_len, header.payload_bytes());
        state.total_events = state.total_events.saturating_add(u64::from(event_count));
        Ok(is_readable)
    }

    fn update_producer_state(&mut self, frame: &FrameIndexUpdate) -> Result<(), IndexError> {
        let Some(batch) = frame.producer.filter(|batch| batch.id.is_some()) else { return Ok(()) };
        let producer_key = (frame.header.stored_lane(), batch.id);
        let producer_state = match self.producers.remove(&producer_key) {
            Some(producer_state) => Some(producer_state),
            None => self.cache.producer_state(self.kv, producer_key)?,
        };
        let mut producer_state = producer_state.unwrap_or_else(|| ProducerState::new(batch.epoch));
        let recent_batch = RecentProducerBatch {
            first_sequence: batch.first_sequence,
            last_sequence: batch.last_sequence,
            base_offset: frame.header.base_offset,
            seq: frame.header.seq,
            hlc: frame.header.received_hlc(),
        };
        producer_state.add(batch.epoch, recent_batch);
        self.producers.insert(producer_key, producer_state);
        Ok(())
    }

    fn add_to_usage(&mut self, header: &FrameHeader) -> Result<(), IndexError> {
        let (tenant, stream) = (header.tenant, header.stream);
        let mut usage = match self.usage.get(&(tenant, stream)) {
            Some(usage) => *usage,
            None => self.cache.usage(self.kv, (tenant, stream, self.shard))?.unwrap_or_default(),
        };
        usage.event_count = usage.event_count.saturating_add(u64::from(header.event_count));
        usage.payload_bytes = usage.payload_bytes.saturating_add(u64::from(header.original().payload_len));
        self.usage.insert((tenant, stream), usage);
        Ok(())
    }

    /// Writes all changed index entries and the shard's new applied position. Returns, per volume file, the bytes of
    /// frames that are deleted or now superseded.
    pub fn write(self) -> Result<BTreeMap<u64, u64>, IndexError> {
        let Self {
            kv,
            cache,
            shard,
            last_applied_frame,
            first_seq,
            locations,
            lanes,
            producers,
            usage,
            state_rows,
            transactions,
            deleted_frames,
            mut batch,
        } = self;
        transactions.write(&mut batch);
        let now = last_applied_frame.hlc.time();
        let mut incomplete_state = cache.incomplete_state(kv, shard)?;
        let mut dead_bytes =
            state_rows.write(kv, (shard, &mut incomplete_state), (first_seq, &locations), now, &mut batch)?;
        for location in deleted_frames {
            *dead_bytes.entry(location.file_number).or_default() += u64::from(location.len);
        }
        let mut seq = first_seq;
        for locations in locations.chunks(MAX_FRAMES_PER_ROW) {
            batch.put(
                FrameLocationsRow::COLUMN_FAMILY,
                keys::frame_location_key(shard, seq),
                FrameLocationsRow::new(locations).encode(),
            );
            seq = Seq(seq.0 + locations.len() as u64);
        }
        for (lane, LaneUpdate { state, rows, .. }) in &lanes {
            for (base_offset, row) in rows {
                batch.put(
                    LaneFramesRow::COLUMN_FAMILY,
                    keys::lane_offset_key(*lane, *base_offset),
                    row.encode(),
                );
            }
            batch.put(
                LaneRow::COLUMN_FAMILY,
                keys::lane_key(*lane),
                LaneRow::from_state(*lane, state).encode(),
            );
        }
        for ((lane, id), state) in &producers {
            batch.put(ProducerState::COLUMN_FAMILY, keys::producer_key(*lane, *id), state.encode());
        }
        for ((tenant, stream), row) in &usage {
            batch.put(UsageRow::COLUMN_FAMILY, keys::usage_key(*tenant, *stream, shard), row.encode());
        }
        batch.put(LastAppliedFrame::COLUMN_FAMILY, keys::shard_key(shard), last_applied_frame.encode());
        if let Err(error) = kv.write(batch) {
            // Clear the cache, because the failed write may or may not have taken effect.
            cache.clear();
            return Err(error.into());
        }
        let lanes = lanes.into_iter().map(|(lane, run)| (lane, run.state));
        let usage = usage.into_iter().map(|((tenant, stream), usage)| ((tenant, stream, shard), usage));
        cache.update((shard, last_applied_frame, incomplete_state), lanes, producers, usage);
        Ok(dead_bytes)
    }
}
