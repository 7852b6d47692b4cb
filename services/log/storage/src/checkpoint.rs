//! Encodes and decodes checkpoint frames. A checkpoint replaces a run of a shard's dropped frames, and summarises them.
//!
//! A checkpoint's `seq` is that of the first dropped frame, and its `base offset` is the seq of the last. It carries
//! the last frame's epoch, HLC and chain hash, so the next frame follows it. From a checkpoint, a replica can continue
//! the log, learn where each lane ends, and recognise retries. Each node creates its own checkpoints, so two replicas
//! may have dropped different runs. Digests therefore exclude checkpoints.
//!
//! If the run has frames of state rows, the header's `stream` is the seq of the last frame that replaces one of their
//! rows, and its `partition` is the number of frames after the last of them. Releases before 0.4.0 write zeros in both.
//!
//! The payload is little endian: version u8 ‖ count u32 ‖ count × lane ‖ count u32 ‖ count × producer, where
//!
//! ```text
//! lane      stream u64 ‖ partition u32 ‖ tenant u32 ‖ start u64 ‖ end u64 ‖ events u64 ‖ bytes u64 ‖ last hlc u64 ‖ last timestamp u64
//! producer  stream u64 ‖ partition u32 ‖ id i64 ‖ epoch i16 ‖ count u8 ‖ count × batch
//! batch     first sequence i32 ‖ last sequence i32 ‖ base offset u64 ‖ seq u64 ‖ hlc u64
//! ```
//!
//! A checkpoint that replaces frames which log compaction has removed has version 2, and each lane ends with one more
//! field: deleted end u64.
//!
//! `events` and `bytes` count the dropped data. A checkpoint includes only the [`MAX_CHECKPOINT_PRODUCERS`] producers
//! that wrote most recently, so a replica that starts from it does not know the others.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use meridian_types::{
    Hlc, LogEpoch, Offset, Partition, ProducerEpoch, ProducerId, Seq, StreamId, TenantId, Timestamp,
};

use crate::frame::{ChainHash, FRAME_HEADER_BYTES, Frame, FrameHeader, FrameKind, MAX_FRAME_PAYLOAD_BYTES};
use crate::producer_state::{MAX_RECENT_BATCHES, ProducerState, RecentProducerBatch};

const CHECKPOINT_VERSION: u8 = 1;
const COMPACTED_CHECKPOINT_VERSION: u8 = 2;
const ENCODED_LANE_SUMMARY_BYTES: usize = 64;
const ENCODED_COMPACTED_LANE_SUMMARY_BYTES: usize = 72;
const ENCODED_PRODUCER_HEADER_BYTES: usize = 23;
const ENCODED_RECENT_BATCH_BYTES: usize = 32;
/// Maximum number of lanes in one checkpoint.
pub const MAX_CHECKPOINT_LANES: usize = 180_000;
/// Maximum number of lanes in a checkpoint of release 0.3.0 or earlier.
const MAX_DECODED_CHECKPOINT_LANES: usize = 200_000;
/// Maximum number of producers in one checkpoint. Those that wrote most recently are kept.
pub const MAX_CHECKPOINT_PRODUCERS: usize = 20_000;

const MAX_ENCODED_PRODUCER_BYTES: usize =
    ENCODED_PRODUCER_HEADER_BYTES + MAX_RECENT_BATCHES * ENCODED_RECENT_BATCH_BYTES;
const _: () = assert!(
    9 + MAX_CHECKPOINT_LANES * ENCODED_COMPACTED_LANE_SUMMARY_BYTES
        + MAX_CHECKPOINT_PRODUCERS * MAX_ENCODED_PRODUCER_BYTES
        <= MAX_FRAME_PAYLOAD_BYTES
);

/// Identifies a producer in a lane of the shard.
type ProducerKey = (StreamId, Partition, ProducerId);

/// A summary of one lane's dropped frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedLaneSummary {
    /// The tenant that owns the stream.
    pub tenant: TenantId,
    /// The lane's first retained offset. It usually equals `deleted_end`, but is lower on a replica that kept older
    /// events while it was offline.
    pub start_offset: Offset,
    /// The offset after the last deleted event, or zero. Log compaction has removed the later events, so a replica that
    /// skips them has a hole and no gap.
    pub deleted_end: Offset,
    /// The offset after the last dropped event.
    pub end_offset: Offset,
    /// Number of dropped events.
    pub event_count: u64,
    /// Dropped payload bytes.
    pub payload_bytes: u64,
    /// The HLC timestamp of the last dropped frame.
    pub last_hlc: Hlc,
    /// The highest known timestamp of the dropped events.
    pub last_timestamp: Timestamp,
}

impl DroppedLaneSummary {
    /// Whether log compaction has removed the last of the events.
    pub fn is_compacted(&self) -> bool {
        self.deleted_end < self.end_offset
    }

    /// Adds the summary of the lane's next dropped frames.
    fn append(&mut self, next: &Self) {
        let last_deletion = if next.deleted_end > self.deleted_end { next } else { &*self };
        *self = Self {
            start_offset: last_deletion.start_offset,
            deleted_end: last_deletion.deleted_end,
            event_count: self.event_count + next.event_count,
            payload_bytes: self.payload_bytes + next.payload_bytes,
            last_timestamp: self.last_timestamp.max(next.last_timestamp),
            ..*next
        };
    }
}

/// The position of the last frame in a dropped run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedFrameRunEnd {
    pub seq: Seq,
    pub log_epoch: LogEpoch,
    pub hlc: Hlc,
    /// The chain hash that the next frame must continue.
    pub chain_hash: ChainHash,
}

/// A summary of consecutive dropped frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedFrameRun {
    first_seq: Seq,
    last_header: FrameHeader,
    lanes: BTreeMap<(StreamId, Partition), DroppedLaneSummary>,
    /// Each producer's recent batches among the dropped frames, kept to deduplicate retries.
    producers: BTreeMap<ProducerKey, ProducerState>,
    /// The last dropped frame of state rows, or zero. It may be an upper bound.
    last_state_seq: Seq,
    state_replaced_at: Seq,
}

impl DroppedFrameRun {
    /// Creates a run of dropped frames that contains only the frame with `header`. `timestamp` is the highest timestamp
    /// of that frame's events.
    pub fn new(header: &FrameHeader, timestamp: Timestamp) -> Self {
        let (lanes, producers, last_state_seq, state_replaced_at) = Default::default();
        let mut run = Self {
            first_seq: header.seq,
            last_header: *header,
            lanes,
            producers,
            last_state_seq,
            state_replaced_at,
        };
        run.summarise(header, timestamp);
        run
    }

    /// Records that the frames up to `seq` replace the run's state rows, if it has any.
    pub fn mark_state_replaced_at(&mut self, seq: Seq) {
        if self.last_state_seq > Seq::ZERO {
            self.state_replaced_at = self.state_replaced_at.max(seq);
        }
    }

    /// Returns the last frame that replaces a state row of the run, or zero. A replica that skips the run has
    /// incomplete state rows until it has applied that frame.
    pub fn state_replaced_at(&self) -> Seq {
        self.state_replaced_at
    }

    /// Creates a run of one frame whose events log compaction has removed.
    pub fn for_compacted_frame(header: &FrameHeader) -> Self {
        let mut run = Self::new(header, Timestamp(0));
        run.mark_compacted_from((header.stream, header.partition), Offset::ZERO);
        run
    }

    /// Records that a lane's events from `offset` on were removed by log compaction, and not deleted.
    pub fn mark_compacted_from(&mut self, lane: (StreamId, Partition), offset: Offset) {
        if let Some(lane) = self.lanes.get_mut(&lane) {
            lane.deleted_end = lane.deleted_end.min(offset);
            lane.start_offset = lane.start_offset.min(offset);
        }
    }

    /// Whether any lane [is compacted](DroppedLaneSummary::is_compacted).
    pub fn has_compacted_lanes(&self) -> bool {
        self.lanes.values().any(DroppedLaneSummary::is_compacted)
    }

    /// Whether every compacted lane would still count as compacted if `next_run` were appended.
    pub(crate) fn stays_compacted_before(&self, next_run: &Self) -> bool {
        let mut compacted_lanes = self.lanes.iter().filter(|(_, lane)| lane.is_compacted());
        compacted_lanes.all(|(key, _)| next_run.lanes.get(key).is_none_or(DroppedLaneSummary::is_compacted))
    }

    /// Decodes the run that a checkpoint replaces.
    ///
    /// # Errors
    /// Fails if the frame is not a checkpoint, or this version cannot decode it.
    pub fn from_checkpoint(checkpoint: &Frame) -> Result<Self, &'static str> {
        let header = checkpoint.header;
        let decoded_payload = if header.kind == FrameKind::Checkpoint {
            decode_checkpoint_payload(&checkpoint.payload)
        } else {
            None
        };
        let (lanes, producers) = decoded_payload.ok_or("the checkpoint cannot be decoded")?;
        if header.last_seq() < header.seq {
            return Err("the checkpoint is corrupt: its last sequence number is lower than its first");
        }
        let state_replaced_at = Seq(header.stream.0);
        let last_state_seq = match state_replaced_at {
            Seq::ZERO => Seq::ZERO,
            _ => Seq(header.last_seq().0.saturating_sub(header.partition.0.into())),
        };
        Ok(Self {
            first_seq: header.seq,
            last_header: header,
            lanes,
            producers,
            last_state_seq,
            state_replaced_at,
        })
    }

    /// Returns the seq of the first dropped frame.
    pub fn first_seq(&self) -> Seq {
        self.first_seq
    }

    /// Returns the seq of the last dropped frame.
    pub fn last_seq(&self) -> Seq {
        self.last_header.last_seq()
    }

    /// Returns the seq, epoch, HLC and chain hash of the last dropped frame.
    pub fn end(&self) -> DroppedFrameRunEnd {
        let FrameHeader { log_epoch, hlc, chain_hash, .. } = self.last_header;
        DroppedFrameRunEnd { seq: self.last_seq(), log_epoch, hlc, chain_hash }
    }

    /// Returns the summary of each lane.
    pub fn lanes(&self) -> impl Iterator<Item = (StreamId, Partition, &DroppedLaneSummary)> {
        self.lanes.iter().map(|((stream, partition), lane)| (*stream, *partition, lane))
    }

    /// Returns the state of each producer that has recent batches among these dropped frames.
    pub fn producers(&self) -> impl Iterator<Item = (StreamId, Partition, ProducerId, &ProducerState)> {
        self.producers.iter().map(|((stream, partition, id), state)| (*stream, *partition, *id, state))
    }

    /// Remembers a dropped batch, so that a retry by its producer can be deduplicated.
    pub fn record_producer_batch(
        &mut self,
        (stream, partition, id): (StreamId, Partition, ProducerId),
        epoch: ProducerEpoch,
        batch: RecentProducerBatch,
    ) {
        let producer_entry = self.producers.entry((stream, partition, id));
        producer_entry.or_insert_with(|| ProducerState::new(epoch)).add(epoch, batch);
    }

    /// Returns the encoded size of the checkpoint frame, including all producer state. A frame that omits producer
    /// state is smaller.
    pub(crate) fn checkpoint_frame_len(&self) -> usize {
        let batch_count: usize = self.producers.values().map(|state| state.batches.len()).sum();
        let lane_bytes = self.lanes.len()
            * if self.has_compacted_lanes() {
                ENCODED_COMPACTED_LANE_SUMMARY_BYTES
            } else {
                ENCODED_LANE_SUMMARY_BYTES
            };
        FRAME_HEADER_BYTES
            + 9
            + lane_bytes
            + self.producers.len() * ENCODED_PRODUCER_HEADER_BYTES
            + batch_count * ENCODED_RECENT_BATCH_BYTES
    }

    /// Extends this run of deleted frames with the frame that follows it in the log.
    pub fn add(&mut self, header: &FrameHeader, timestamp: Timestamp) {
        debug_assert_eq!(header.seq, self.last_seq().next(), "a run has no gap");
        self.summarise(header, timestamp);
        self.last_header = *header;
    }

    /// Appends `next_run` if it is adjacent and both runs fit in one checkpoint. Returns whether it was appended.
    pub fn try_append(&mut self, next_run: &Self) -> bool {
        if next_run.first_seq != self.last_seq().next()
            || self.lanes.len() + next_run.lanes.len() > MAX_CHECKPOINT_LANES
        {
            return false;
        }
        for (lane, added) in &next_run.lanes {
            self.lanes.entry(*lane).and_modify(|existing| existing.append(added)).or_insert(*added);
        }
        for (producer, added) in &next_run.producers {
            added.batches.iter().for_each(|batch| self.record_producer_batch(*producer, added.epoch, *batch));
        }
        self.last_header = next_run.last_header;
        self.last_state_seq = self.last_state_seq.max(next_run.last_state_seq);
        self.state_replaced_at = self.state_replaced_at.max(next_run.state_replaced_at);
        true
    }

    /// Narrows this run of deleted frames to the frames that a replica lacks. `first_seq` is the next frame that the
    /// replica needs. `retained_start` returns a lane's start offset on the replica, which lets the replica keep the
    /// events that it already has.
    pub fn narrow_to_missing_frames(
        mut self,
        first_seq: Seq,
        mut retained_start: impl FnMut(StreamId, Partition) -> Option<Offset>,
    ) -> Self {
        self.first_seq = self.first_seq.max(first_seq).min(self.last_seq());
        for ((stream, partition), lane) in &mut self.lanes {
            lane.start_offset =
                retained_start(*stream, *partition).unwrap_or(lane.deleted_end).min(lane.deleted_end);
        }
        let first_seq = self.first_seq;
        if self.last_state_seq < first_seq {
            (self.last_state_seq, self.state_replaced_at) = Default::default();
        }
        self.producers.retain(|_, state| {
            state.batches.retain(|batch| batch.seq >= first_seq);
            !state.batches.is_empty()
        });
        self
    }

    /// Encodes the run as a checkpoint frame.
    pub fn to_checkpoint(&self) -> Frame {
        let mut payload = Vec::with_capacity(self.checkpoint_frame_len());
        let is_compacted = self.has_compacted_lanes();
        payload.put_u8(if is_compacted { COMPACTED_CHECKPOINT_VERSION } else { CHECKPOINT_VERSION });
        payload.put_u32_le(self.lanes.len() as u32);
        for ((stream, partition), lane) in &self.lanes {
            payload.put_u64_le(stream.0);
            payload.put_u32_le(partition.0);
            payload.put_u32_le(lane.tenant.0);
            payload.put_u64_le(lane.start_offset.0);
            payload.put_u64_le(lane.end_offset.0);
            payload.put_u64_le(lane.event_count);
            payload.put_u64_le(lane.payload_bytes);
            payload.put_u64_le(lane.last_hlc.0);
            payload.put_u64_le(lane.last_timestamp.0);
            if is_compacted {
                payload.put_u64_le(lane.deleted_end.0);
            }
        }
        let min_seq = self.min_last_seq_of_included_producers();
        let iter_included_producers =
            || self.producers.iter().filter(|(_, state)| state.last_seq() >= min_seq);
        payload.put_u32_le(iter_included_producers().count() as u32);
        for ((stream, partition, id), ProducerState { epoch, batches }) in iter_included_producers() {
            payload.put_u64_le(stream.0);
            payload.put_u32_le(partition.0);
            payload.put_i64_le(id.0);
            payload.put_i16_le(epoch.0);
            payload.put_u8(batches.len() as u8);
            for batch in batches {
                payload.put_i32_le(batch.first_sequence);
                payload.put_i32_le(batch.last_sequence);
                payload.put_u64_le(batch.base_offset.0);
                payload.put_u64_le(batch.seq.0);
                payload.put_u64_le(batch.hlc.0);
            }
        }
        let frames_after_state = match self.state_replaced_at {
            Seq::ZERO => 0,
            _ => u32::try_from(self.last_seq().0 - self.last_state_seq.0).unwrap_or(u32::MAX),
        };
        let header_fields = FrameHeader {
            kind: FrameKind::Checkpoint,
            seq: self.first_seq,
            tenant: TenantId(0),
            stream: StreamId(self.state_replaced_at.0),
            partition: Partition(frames_after_state),
            base_offset: Offset(self.last_seq().0),
            event_count: 0,
            extension: Default::default(),
            ..self.last_header
        };
        let mut frame = Frame::build(header_fields, ChainHash::GENESIS, Bytes::from(payload));
        frame.header.chain_hash = self.last_header.chain_hash;
        frame
    }

    /// Returns the lowest seq that a producer's last batch may have for the producer to be included in the checkpoint.
    /// Returns `None` if the checkpoint has room for all producers.
    fn min_last_seq_of_included_producers(&self) -> Option<Seq> {
        let excess_producers =
            self.producers.len().checked_sub(MAX_CHECKPOINT_PRODUCERS).filter(|count| *count > 0)?;
        let mut last_seqs: Vec<Option<Seq>> = self.producers.values().map(ProducerState::last_seq).collect();
        *last_seqs.select_nth_unstable(excess_producers).1
    }

    fn summarise(&mut self, header: &FrameHeader, timestamp: Timestamp) {
        if header.kind == FrameKind::CursorCommit {
            self.last_state_seq = header.seq;
        }
        if header.kind != FrameKind::Events {
            return;
        }
        let frame_summary = DroppedLaneSummary {
            tenant: header.tenant,
            start_offset: header.next_offset(),
            deleted_end: header.next_offset(),
            end_offset: header.next_offset(),
            event_count: u64::from(header.event_count),
            payload_bytes: u64::from(header.original().payload_bytes()),
            last_hlc: header.received_hlc(),
            last_timestamp: timestamp,
        };
        self.lanes
            .entry((header.stream, header.partition))
            .and_modify(|lane| lane.append(&frame_summary))
            .or_insert(frame_summary);
    }
}

type DecodedCheckpointPayload =
    (BTreeMap<(StreamId, Partition), DroppedLaneSummary>, BTreeMap<ProducerKey, ProducerState>);

/// Decodes a checkpoint payload. Returns `None` if it is malformed or has another version.
fn decode_checkpoint_payload(mut payload: &[u8]) -> Option<DecodedCheckpointPayload> {
    let bytes = &mut payload;
    let is_compacted = match bytes.try_get_u8().ok()? {
        CHECKPOINT_VERSION => false,
        COMPACTED_CHECKPOINT_VERSION => true,
        _ => return None,
    };
    let (mut lanes, mut producers) = DecodedCheckpointPayload::default();
    for _ in 0..decode_item_count(bytes, ENCODED_LANE_SUMMARY_BYTES, MAX_DECODED_CHECKPOINT_LANES)? {
        let map_key = (StreamId(bytes.try_get_u64_le().ok()?), Partition(bytes.try_get_u32_le().ok()?));
        let tenant = TenantId(bytes.try_get_u32_le().ok()?);
        let (start_offset, end_offset) =
            (Offset(bytes.try_get_u64_le().ok()?), Offset(bytes.try_get_u64_le().ok()?));
        let lane = DroppedLaneSummary {
            tenant,
            start_offset,
            end_offset,
            event_count: bytes.try_get_u64_le().ok()?,
            payload_bytes: bytes.try_get_u64_le().ok()?,
            last_hlc: Hlc(bytes.try_get_u64_le().ok()?),
            last_timestamp: Timestamp(bytes.try_get_u64_le().ok()?),
            deleted_end: if is_compacted {
                Offset(bytes.try_get_u64_le().ok()?).min(end_offset)
            } else {
                end_offset
            },
        };
        lanes.insert(map_key, lane);
    }
    for _ in 0..decode_item_count(bytes, ENCODED_PRODUCER_HEADER_BYTES, MAX_CHECKPOINT_PRODUCERS)? {
        let (stream, partition) =
            (StreamId(bytes.try_get_u64_le().ok()?), Partition(bytes.try_get_u32_le().ok()?));
        let (id, epoch) =
            (ProducerId(bytes.try_get_i64_le().ok()?), ProducerEpoch(bytes.try_get_i16_le().ok()?));
        let batch_count = usize::from(bytes.try_get_u8().ok()?);
        let batches = (0..batch_count).map(|_| decode_recent_batch(bytes)).collect::<Option<Vec<_>>>()?;
        if !(1..=MAX_RECENT_BATCHES).contains(&batch_count) {
            return None;
        }
        producers.insert((stream, partition, id), ProducerState { epoch, batches });
    }
    bytes.is_empty().then_some((lanes, producers))
}

/// Reads an item count, and checks it against `max_count` and the remaining bytes.
fn decode_item_count(bytes: &mut &[u8], min_item_bytes: usize, max_count: usize) -> Option<usize> {
    let item_count = bytes.try_get_u32_le().ok()? as usize;
    (item_count <= max_count && item_count * min_item_bytes <= bytes.len()).then_some(item_count)
}

fn decode_recent_batch(bytes: &mut &[u8]) -> Option<RecentProducerBatch> {
    Some(RecentProducerBatch {
        first_sequence: bytes.try_get_i32_le().ok()?,
        last_sequence: bytes.try_get_i32_le().ok()?,
        base_offset: Offset(bytes.try_get_u64_le().ok()?),
        seq: Seq(bytes.try_get_u64_le().ok()?),
        hlc: Hlc(bytes.try_get_u64_le().ok()?),
    })
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, ShardNo};

    use super::*;

    fn events_frame(seq: u64, stream: u64, base: u64, count: u32, prev_chain_hash: ChainHash) -> Frame {
        let header_fields = FrameHeader {
            kind: FrameKind::Events,
            origin: Origin::default(),
            shard: ShardNo(3),
            seq: Seq(seq),
            log_epoch: LogEpoch(1),
            hlc: Hlc(seq),
            tenant: TenantId(1),
            stream: StreamId(stream),
            partition: Partition(0),
            base_offset: Offset(base),
            event_count: count,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        };
        Frame::build(header_fields, prev_chain_hash, Bytes::from_static(b"ten bytes."))
    }

    #[test]
    fn checkpoint_summarises_dropped_frames_and_preserves_chain() {
        let first_frame = events_frame(1, 7, 0, 5, ChainHash::GENESIS);
        let second_frame = events_frame(2, 7, 5, 2, first_frame.header.chain_hash);
        let third_frame = events_frame(3, 8, 0, 1, second_frame.header.chain_hash);
        let fourth_frame = events_frame(4, 7, 7, 1, third_frame.header.chain_hash);
        let mut run = DroppedFrameRun::new(&first_frame.header, Timestamp(9));
        run.add(&second_frame.header, Timestamp(4));
        assert!(run.try_append(&DroppedFrameRun::new(&third_frame.header, Timestamp(1))));
        assert!(
            !run.try_append(&DroppedFrameRun::new(&first_frame.header, Timestamp(1))),
            "it does not come next"
        );
        let frame = Frame::parse(run.to_checkpoint().to_bytes()).unwrap();
        assert_eq!(
            (frame.header.seq, frame.header.last_seq(), frame.header.log_epoch),
            (Seq(1), Seq(3), LogEpoch(1))
        );
        assert!(fourth_frame.directly_follows(frame.header.chain_hash));
        let decoded = DroppedFrameRun::from_checkpoint(&frame).unwrap();
        let lanes: Vec<_> = decoded
            .lanes()
            .map(|(stream, _, lane)| (stream.0, lane.end_offset.0, lane.event_count, lane.payload_bytes))
            .collect();
        assert_eq!(lanes, [(7, 7, 7, 20), (8, 1, 1, 10)]);
        assert_eq!(decoded.lanes().next().unwrap().2.last_timestamp, Timestamp(9));
        let remaining_run =
            decoded.narrow_to_missing_frames(Seq(2), |stream, _| (stream.0 == 7).then_some(Offset(3)));
        let start_offsets: Vec<_> = remaining_run.lanes().map(|(_, _, lane)| lane.start_offset.0).collect();
        let remaining_header = remaining_run.to_checkpoint().header;
        assert_eq!(
            (remaining_header.seq, remaining_header.last_seq(), start_offsets),
            (Seq(2), Seq(3), vec![3, 1])
        );
        assert!(DroppedFrameRun::from_checkpoint(&first_frame).is_err());
    }

    fn decode_recent_batch(seq: u64) -> RecentProducerBatch {
        let sequence = seq as i32;
        let (base_offset, seq, hlc) = (Offset(seq), Seq(seq), Hlc(seq));
        RecentProducerBatch { first_sequence: sequence, last_sequence: sequence, base_offset, seq, hlc }
    }

    /// Returns a run of frames `first` to `last` in one lane. Each frame's producer ID equals its seq.
    fn dropped_run(first: u64, last: u64) -> DroppedFrameRun {
        let header_at = |seq| events_frame(seq, 7, seq, 1, ChainHash::GENESIS).header;
        let mut run = DroppedFrameRun::new(&header_at(first), Timestamp(1));
        (first + 1..=last).for_each(|seq| run.add(&header_at(seq), Timestamp(1)));
        for seq in first..=last {
            run.record_producer_batch(
                (StreamId(7), Partition(0), ProducerId(seq as i64)),
                ProducerEpoch(0),
                decode_recent_batch(seq),
            );
        }
        run
    }

    #[test]
    fn checkpoint_includes_producers_of_dropped_batches() {
        let producer = |id| (StreamId(7), Partition(0), ProducerId(id));
        let mut joined_run = dropped_run(1, 2);
        let mut next_run = dropped_run(3, 4);
        next_run.record_producer_batch(producer(1), ProducerEpoch(0), decode_recent_batch(4));
        assert!(joined_run.try_append(&next_run));
        let frame = joined_run.to_checkpoint();
        assert_eq!(frame.encoded_len(), joined_run.checkpoint_frame_len());
        let decoded = DroppedFrameRun::from_checkpoint(&frame).unwrap();
        assert_eq!(decoded, DroppedFrameRun { last_header: frame.header, ..joined_run });
        let batch_seqs = |run: &DroppedFrameRun| {
            let seqs_of = |state: &ProducerState| state.batches.iter().map(|batch| batch.seq.0).collect();
            run.producers().map(|(_, _, id, state)| (id.0, seqs_of(state))).collect::<Vec<(i64, Vec<u64>)>>()
        };
        assert_eq!(batch_seqs(&decoded), [(1, vec![1, 4]), (2, vec![2]), (3, vec![3]), (4, vec![4])]);
        let remaining_run = decoded.narrow_to_missing_frames(Seq(3), |_, _| None);
        assert_eq!(
            batch_seqs(&remaining_run),
            [(1, vec![4]), (3, vec![3]), (4, vec![4])],
            "what a copy has itself is left out"
        );
    }

    #[test]
    fn checkpoint_keeps_most_recent_producers_when_over_limit() {
        let producer_count = MAX_CHECKPOINT_PRODUCERS as u64 + 3;
        let decoded_run =
            DroppedFrameRun::from_checkpoint(&dropped_run(1, producer_count).to_checkpoint()).unwrap();
        assert!(decoded_run.producers().map(|(_, _, id, _)| id.0 as u64).eq(4..=producer_count));
    }

    #[test]
    fn rejects_truncated_or_overlong_payload() {
        let frame = dropped_run(1, 3).to_checkpoint();
        for len in 0..frame.payload.len() {
            assert!(decode_checkpoint_payload(&frame.payload[..len]).is_none(), "{len} bytes");
        }
        assert!(decode_checkpoint_payload(&[&frame.payload[..], &[0]].concat()).is_none());
    }
}
