//! Turns a run of consecutive frames into one batch of index rows.
//!
//! A frame's effect depends only on the frame and the existing rows, so a replay produces the same index.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{
    Hlc, Lane, Offset, ProducerEpoch, ProducerId, Seq, ShardId, StreamId, TenantId, Timestamp,
};

use super::kept::KeptRun;
use super::row_cache::RowCache;
use super::rows::{LaneFrame, LaneRow, OffsetsRow, PlacesRow, ROW_FRAMES, Row, TimeRow};
use super::transactions::{TransactionStep, TransactionsRun};
use super::{
    AppliedMark, Batch, IndexError, KeyValue, LaneState, ProducerState, RememberedBatch, Usage, keys,
};
use crate::{Chain, FrameHeader, FrameKind, Place};

/// The parts of a committed, flushed frame that the index needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameEffects {
    pub header: FrameHeader,
    pub place: Place,
    /// The batch's idempotent producer, if any.
    pub producer: Option<ProducerBatch>,
    /// The batch's role in a transaction, if any.
    pub transaction: Option<TransactionStep>,
    /// Highest timestamp in the batch; meaningful only for `Events` frames.
    pub max_timestamp: Timestamp,
    /// Encoded [`StateRow`](crate::StateRow)s; `None` for frame kinds that carry none.
    pub kept: Option<Bytes>,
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

/// Accumulates the row changes of a run, so that a row touched by many frames is read and written once.
pub(super) struct Run<'a> {
    kv: &'a dyn KeyValue,
    cache: &'a mut RowCache,
    shard: ShardId,
    mark: AppliedMark,
    first: Seq,
    places: Vec<Place>,
    lanes: BTreeMap<Lane, LaneRun>,
    producers: BTreeMap<(Lane, ProducerId), ProducerState>,
    usage: BTreeMap<(TenantId, StreamId), Usage>,
    kept: KeptRun,
    transactions: TransactionsRun,
    batch: Batch,
}

/// The changes that a run makes to one lane.
struct LaneRun {
    state: LaneState,
    first: Offset,
    frames: Vec<LaneFrame>,
}

impl<'a> Run<'a> {
    /// Starts a run after the shard's applied mark. Rows found in `cache` are not read from the store.
    pub fn after(kv: &'a dyn KeyValue, cache: &'a mut RowCache, shard: ShardId) -> Result<Self, IndexError> {
        let before_all = AppliedMark {
            seq: Seq::ZERO,
            log_epoch: Default::default(),
            hlc: Hlc::ZERO,
            chain: Chain::GENESIS,
        };
        let mark = cache.mark(kv, shard)?.unwrap_or(before_all);
        Ok(Self {
            kv,
            cache,
            shard,
            mark,
            first: mark.seq.next(),
            places: Vec::new(),
            lanes: BTreeMap::new(),
            producers: BTreeMap::new(),
            usage: BTreeMap::new(),
            kept: KeptRun::default(),
            transactions: TransactionsRun::default(),
            batch: Batch::default(),
        })
    }

    /// Adds the next frame, or fails if it does not continue the log.
    pub fn add(&mut self, frame: &FrameEffects) -> Result<(), IndexError> {
        let header = &frame.header;
        let (shard, seq) = (self.shard, header.seq);
        if header.shard_id() != shard {
            return Err(IndexError::OtherShard { shard, got: header.shard_id(), seq });
        }
        let expected = self.mark.seq.next();
        if seq != expected {
            return Err(IndexError::NotNext { shard, expected, got: seq });
        }
        if !header.follows(self.mark.chain) {
            return Err(IndexError::Chain { shard, seq });
        }
        self.places.push(frame.place);
        if header.kind == FrameKind::Events {
            self.add_to_lane(frame)?;
            self.add_to_producer(frame)?;
            self.add_to_usage(header)?;
            if let Some(step) = frame.transaction {
                let at = (header.lane(), header.base_offset, header.hlc);
                self.transactions.add(self.kv, at, step, &mut self.batch)?;
            }
        }
        if let Some(payload) = &frame.kept {
            self.kept.add(seq, payload);
        }
        self.mark = AppliedMark { seq, log_epoch: header.log_epoch, hlc: header.hlc, chain: header.chain };
        Ok(())
    }

    fn add_to_lane(&mut self, frame: &FrameEffects) -> Result<(), IndexError> {
        let (header, lane) = (&frame.header, frame.header.lane());
        let (base, events, seq) = (header.base_offset, header.events, header.seq);
        if !self.lanes.contains_key(&lane) {
            let state = self.cache.lane(self.kv, lane)?.unwrap_or(LaneState {
                shard: self.shard,
                tenant: header.tenant,
                start: Offset::ZERO,
                end: Offset::ZERO,
                last_hlc: Hlc::ZERO,
                last_timestamp: Timestamp(0),
                max_timestamp: Timestamp(0),
                bytes: 0,
                events: 0,
                dropped_bytes: 0,
            });
            self.lanes.insert(lane, LaneRun { state, first: state.end, frames: Vec::new() });
        }
        let Some(LaneRun { state, frames, .. }) = self.lanes.get_mut(&lane) else { return Ok(()) };
        if state.shard != self.shard {
            return Err(IndexError::LaneElsewhere { lane, home: state.shard, got: self.shard, seq });
        }
        if base != state.end {
            return Err(IndexError::LaneGap { lane, end: state.end, got: base, seq });
        }
        let end = match base.0.checked_add(u64::from(events)) {
            Some(end) if events > 0 => Offset(end),
            _ => return Err(IndexError::EventCount { lane, seq, events }),
        };
        frames.push(LaneFrame { events, seq, place: frame.place });
        // Only a batch with a new maximum timestamp can be the result of a time lookup.
        if state.events == 0 || frame.max_timestamp > state.max_timestamp {
            self.batch.put(TimeRow::FAMILY, keys::time(lane, frame.max_timestamp), TimeRow(base).encode());
            state.max_timestamp = frame.max_timestamp;
        }
        state.end = end;
        state.last_hlc = header.hlc;
        state.last_timestamp = frame.max_timestamp;
        state.bytes = state.bytes.saturating_add(u64::from(header.payload_len));
        state.events = state.events.saturating_add(u64::from(events));
        Ok(())
    }

    fn add_to_producer(&mut self, frame: &FrameEffects) -> Result<(), IndexError> {
        let Some(batch) = frame.producer.filter(|batch| batch.id.is_some()) else { return Ok(()) };
        let at = (frame.header.lane(), batch.id);
        let state = match self.producers.remove(&at) {
            Some(state) => Some(state),
            None => self.cache.producer(self.kv, at)?,
        };
        let mut state = state.unwrap_or_else(|| ProducerState::new(batch.epoch));
        let remembered = RememberedBatch {
            first_sequence: batch.first_sequence,
            last_sequence: batch.last_sequence,
            base_offset: frame.header.base_offset,
            seq: frame.header.seq,
            hlc: frame.header.hlc,
        };
        state.add(batch.epoch, remembered);
        self.producers.insert(at, state);
        Ok(())
    }

    fn add_to_usage(&mut self, header: &FrameHeader) -> Result<(), IndexError> {
        let (tenant, stream) = (header.tenant, header.stream);
        let mut usage = match self.usage.get(&(tenant, stream)) {
            Some(usage) => *usage,
            None => self.cache.usage(self.kv, (tenant, stream, self.shard))?.unwrap_or_default(),
        };
        usage.events = usage.events.saturating_add(u64::from(header.events));
        usage.bytes = usage.bytes.saturating_add(u64::from(header.payload_len));
        self.usage.insert((tenant, stream), usage);
        Ok(())
    }

    /// Writes all rows and the mark. Returns the bytes of earlier frames that this made dead, per volume file.
    pub fn write(self) -> Result<BTreeMap<u64, u64>, IndexError> {
        let Self {
            kv,
            cache,
            shard,
            mark,
            first,
            places,
            lanes,
            producers,
            usage,
            kept,
            transactions,
            mut batch,
        } = self;
        transactions.write(&mut batch);
        let dead = kept.write(kv, shard, (first, &places), &mut batch)?;
        let mut seq = first;
        for places in places.chunks(ROW_FRAMES) {
            batch.put(PlacesRow::FAMILY, keys::place(shard, seq), PlacesRow::of(places).encode());
            seq = Seq(seq.0 + places.len() as u64);
        }
        for (lane, LaneRun { state, first, frames }) in &lanes {
            let mut base = *first;
            for frames in frames.chunks(ROW_FRAMES) {
                let row = OffsetsRow { no: shard.no, frames: frames.to_vec() };
                batch.put(OffsetsRow::FAMILY, keys::offset(*lane, base), row.encode());
                base = base.plus(frames.iter().map(|frame| u64::from(frame.events)).sum());
            }
            batch.put(LaneRow::FAMILY, keys::lane(*lane), LaneRow::of(*lane, state).encode());
        }
        for ((lane, id), state) in &producers {
            batch.put(ProducerState::FAMILY, keys::producer(*lane, *id), state.encode());
        }
        for ((tenant, stream), usage) in &usage {
            batch.put(Usage::FAMILY, keys::usage(*tenant, *stream, shard), usage.encode());
        }
        batch.put(AppliedMark::FAMILY, keys::shard(shard), mark.encode());
        if let Err(error) = kv.write(batch) {
            // The write may or may not have taken effect.
            cache.forget();
            return Err(error.into());
        }
        let lanes = lanes.into_iter().map(|(lane, run)| (lane, run.state));
        let usage = usage.into_iter().map(|((tenant, stream), usage)| ((tenant, stream, shard), usage));
        cache.wrote((shard, mark), lanes, producers, usage);
        Ok(dead)
    }
}
