//! Turns a run of consecutive frames into one batch of index rows.
//!
//! A frame's effect depends only on the frame and the existing rows, so a replay produces the same index.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{
    Hlc, Lane, Offset, ProducerEpoch, ProducerId, Seq, ShardId, StreamId, TenantId, Timestamp,
};

use super::row_cache::RowCache;
use super::rows::{IndexRow, LaneFrame, LaneRow, LocationsRow, MAX_FRAMES_PER_ROW, OffsetsRow, TimeRow};
use super::state_rows::StateRowUpdates;
use super::transactions::{TransactionStep, TransactionUpdates};
use super::{
    AppliedMark, IndexError, KeyValueStore, KvBatch, LaneState, ProducerState, RecentBatch, UsageRow, keys,
};
use crate::{ChainHash, FrameHeader, FrameKind, FrameLocation};

/// The parts of a committed, flushed frame that the index needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameEffects {
    pub header: FrameHeader,
    pub location: FrameLocation,
    /// The batch's idempotent producer, if any.
    pub producer: Option<ProducerBatch>,
    /// The batch's role in a transaction, if any.
    pub transaction: Option<TransactionStep>,
    /// Highest timestamp in the batch; meaningful only for `Events` frames.
    pub max_timestamp: Timestamp,
    /// Encoded [`StateRow`](crate::StateRow)s; `None` for frame kinds that carry none.
    pub state_rows: Option<Bytes>,
}

/// Idempotent producer metadata of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerBatch {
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
    applied_mark: AppliedMark,
    first_seq: Seq,
    locations: Vec<FrameLocation>,
    lanes: BTreeMap<Lane, LaneUpdate>,
    producers: BTreeMap<(Lane, ProducerId), ProducerState>,
    usage: BTreeMap<(TenantId, StreamId), UsageRow>,
    state_rows: StateRowUpdates,
    transactions: TransactionUpdates,
    batch: KvBatch,
}

/// The changes that the frames being applied make to one lane.
struct LaneUpdate {
    state: LaneState,
    first_offset: Offset,
    frames: Vec<LaneFrame>,
}

impl<'a> FrameApplier<'a> {
    /// Starts applying frames after the shard's last applied frame. Index entries found in `cache` are not read from
    /// the store.
    pub fn new(
        kv: &'a dyn KeyValueStore,
        cache: &'a mut RowCache,
        shard: ShardId,
    ) -> Result<Self, IndexError> {
        let initial_mark = AppliedMark {
            seq: Seq::ZERO,
            log_epoch: Default::default(),
            hlc: Hlc::ZERO,
            chain_hash: ChainHash::GENESIS,
        };
        let applied_mark = cache.applied_mark(kv, shard)?.unwrap_or(initial_mark);
        Ok(Self {
            kv,
            cache,
            shard,
            applied_mark,
            first_seq: applied_mark.seq.next(),
            locations: Vec::new(),
            lanes: BTreeMap::new(),
            producers: BTreeMap::new(),
            usage: BTreeMap::new(),
            state_rows: StateRowUpdates::default(),
            transactions: TransactionUpdates::default(),
            batch: KvBatch::default(),
        })
    }

    /// Adds the next frame, or fails if it does not continue the log.
    pub fn add_frame(&mut self, frame: &FrameEffects) -> Result<(), IndexError> {
        let header = &frame.header;
        let (shard, seq) = (self.shard, header.seq);
        if header.shard_id() != shard {
            return Err(IndexError::WrongShard { shard, got: header.shard_id(), seq });
        }
        let expected_seq = self.applied_mark.seq.next();
        if seq != expected_seq {
            return Err(IndexError::OutOfOrder { shard, expected: expected_seq, got: seq });
        }
        if !header.follows_chain_hash(self.applied_mark.chain_hash) {
            return Err(IndexError::ChainMismatch { shard, seq });
        }
        self.locations.push(frame.location);
        if header.kind == FrameKind::Events {
            self.add_to_lane(frame)?;
            self.update_producer_state(frame)?;
            self.add_to_usage(header)?;
            if let Some(step) = frame.transaction {
                let batch_position = (header.lane(), header.base_offset, header.hlc);
                self.transactions.add(self.kv, batch_position, step, &mut self.batch)?;
            }
        }
        if let Some(payload) = &frame.state_rows {
            self.state_rows.add(seq, payload);
        }
        self.applied_mark =
            AppliedMark { seq, log_epoch: header.log_epoch, hlc: header.hlc, chain_hash: header.chain_hash };
        Ok(())
    }

    fn add_to_lane(&mut self, frame: &FrameEffects) -> Result<(), IndexError> {
        let (header, lane) = (&frame.header, frame.header.lane());
        let (base, events, seq) = (header.base_offset, header.events, header.seq);
        if !self.lanes.contains_key(&lane) {
            let state = self.cache.lane(self.kv, lane)?.unwrap_or(LaneState {
                shard: self.shard,
                tenant: header.tenant,
                start_offset: Offset::ZERO,
                end: Offset::ZERO,
                last_hlc: Hlc::ZERO,
                last_timestamp: Timestamp(0),
                max_timestamp: Timestamp(0),
                total_bytes: 0,
                total_events: 0,
                dropped_bytes: 0,
            });
            self.lanes.insert(lane, LaneUpdate { state, first_offset: state.end, frames: Vec::new() });
        }
        let Some(LaneUpdate { state, frames, .. }) = self.lanes.get_mut(&lane) else { return Ok(()) };
        if state.shard != self.shard {
            return Err(IndexError::LaneShardMismatch { lane, home: state.shard, got: self.shard, seq });
        }
        if base != state.end {
            return Err(IndexError::LaneGap { lane, end: state.end, got: base, seq });
        }
        let end_offset = match base.0.checked_add(u64::from(events)) {
            Some(end_offset) if events > 0 => Offset(end_offset),
            _ => return Err(IndexError::InvalidEventCount { lane, seq, events }),
        };
        frames.push(LaneFrame { events, seq, location: frame.location });
        // Index a batch by time only if it raises the lane's maximum timestamp. A time lookup returns the first batch
        // at or after a given time, so it never returns any other batch.
        if state.total_events == 0 || frame.max_timestamp > state.max_timestamp {
            self.batch.put(
                TimeRow::COLUMN_FAMILY,
                keys::time_key(lane, frame.max_timestamp),
                TimeRow(base).encode(),
            );
            state.max_timestamp = frame.max_timestamp;
        }
        state.end = end_offset;
        state.last_hlc = header.hlc;
        state.last_timestamp = frame.max_timestamp;
        state.total_bytes = state.total_bytes.saturating_add(u64::from(header.payload_len));
        state.total_events = state.total_events.saturating_add(u64::from(events));
        Ok(())
    }

    fn update_producer_state(&mut self, frame: &FrameEffects) -> Result<(), IndexError> {
        let Some(batch) = frame.producer.filter(|batch| batch.id.is_some()) else { return Ok(()) };
        let producer_key = (frame.header.lane(), batch.id);
        let producer_state = match self.producers.remove(&producer_key) {
            Some(producer_state) => Some(producer_state),
            None => self.cache.producer(self.kv, producer_key)?,
        };
        let mut producer_state = producer_state.unwrap_or_else(|| ProducerState::new(batch.epoch));
        let recent_batch = RecentBatch {
            first_sequence: batch.first_sequence,
            last_sequence: batch.last_sequence,
            base_offset: frame.header.base_offset,
            seq: frame.header.seq,
            hlc: frame.header.hlc,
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
        usage.events = usage.events.saturating_add(u64::from(header.events));
        usage.payload_bytes = usage.payload_bytes.saturating_add(u64::from(header.payload_len));
        self.usage.insert((tenant, stream), usage);
        Ok(())
    }

    /// Writes all changed index entries and the shard's new applied position. Returns, per volume file, the bytes of
    /// earlier frames that are now superseded.
    pub fn write(self) -> Result<BTreeMap<u64, u64>, IndexError> {
        let Self {
            kv,
            cache,
            shard,
            applied_mark,
            first_seq,
            locations,
            lanes,
            producers,
            usage,
            state_rows,
            transactions,
            mut batch,
        } = self;
        transactions.write(&mut batch);
        let dead_bytes = state_rows.write(kv, shard, (first_seq, &locations), &mut batch)?;
        let mut seq = first_seq;
        for locations in locations.chunks(MAX_FRAMES_PER_ROW) {
            batch.put(
                LocationsRow::COLUMN_FAMILY,
                keys::frame_location(shard, seq),
                LocationsRow::new(locations).encode(),
            );
            seq = Seq(seq.0 + locations.len() as u64);
        }
        for (lane, LaneUpdate { state, first_offset: first_seq, frames }) in &lanes {
            let mut base_offset = *first_seq;
            for frames in frames.chunks(MAX_FRAMES_PER_ROW) {
                let row = OffsetsRow { shard_no: shard.no, frames: frames.to_vec() };
                batch.put(OffsetsRow::COLUMN_FAMILY, keys::offset(*lane, base_offset), row.encode());
                base_offset = base_offset.plus(frames.iter().map(|frame| u64::from(frame.events)).sum());
            }
            batch.put(LaneRow::COLUMN_FAMILY, keys::lane(*lane), LaneRow::from_state(*lane, state).encode());
        }
        for ((lane, id), state) in &producers {
            batch.put(ProducerState::COLUMN_FAMILY, keys::producer(*lane, *id), state.encode());
        }
        for ((tenant, stream), usage) in &usage {
            batch.put(UsageRow::COLUMN_FAMILY, keys::usage_key(*tenant, *stream, shard), usage.encode());
        }
        batch.put(AppliedMark::COLUMN_FAMILY, keys::shard(shard), applied_mark.encode());
        if let Err(error) = kv.write(batch) {
            // Clear the cache, because the failed write may or may not have taken effect.
            cache.clear();
            return Err(error.into());
        }
        let lanes = lanes.into_iter().map(|(lane, run)| (lane, run.state));
        let usage = usage.into_iter().map(|((tenant, stream), usage)| ((tenant, stream, shard), usage));
        cache.update((shard, applied_mark), lanes, producers, usage);
        Ok(dead_bytes)
    }
}
