//! Encodes and decodes checkpoint frames. A checkpoint replaces a run of a shard's dropped frames, and summarises them.
//!
//! Its `seq` is that of the first dropped frame, and its `base offset` is the seq of the last. It carries the last
//! frame's epoch, HLC and chain hash, so the next frame follows it. From a checkpoint, a replica can continue the log,
//! learn where each lane ends, and recognise retries. Each node creates its own checkpoints, so two replicas may have
//! dropped different runs, and no digest covers them.
//!
//! The payload is little endian: version u8 ‖ count u32 ‖ count × lane ‖ count u32 ‖ count × producer, where
//!
//! ```text
//! lane      stream u64 ‖ partition u32 ‖ tenant u32 ‖ start u64 ‖ end u64 ‖ events u64 ‖ bytes u64 ‖ last hlc u64 ‖ last timestamp u64
//! producer  stream u64 ‖ partition u32 ‖ id i64 ‖ epoch i16 ‖ count u8 ‖ count × batch
//! batch     first sequence i32 ‖ last sequence i32 ‖ base offset u64 ‖ seq u64 ‖ hlc u64
//! ```
//!
//! `events` and `bytes` count the dropped data. A checkpoint includes only the [`CHECKPOINT_PRODUCERS_MAX`] producers
//! that wrote most recently, so a replica that starts from it does not know the others.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use meridian_types::{
    Hlc, LogEpoch, Offset, Partition, ProducerEpoch, ProducerId, Seq, StreamId, TenantId, Timestamp,
};

use crate::frame::{Chain, FRAME_HEADER_BYTES, FRAME_PAYLOAD_BYTES_MAX, Frame, FrameHeader, FrameKind};
use crate::producer_state::{MAX_RECENT_BATCHES, ProducerState, RecentBatch};

const VERSION: u8 = 1;
const LANE_BYTES: usize = 64;
const PRODUCER_BYTES: usize = 23;
const BATCH_BYTES: usize = 32;
/// Maximum number of lanes in one checkpoint.
pub const CHECKPOINT_LANES_MAX: usize = 200_000;
/// Maximum number of producers in one checkpoint. Those that wrote most recently are kept.
pub const CHECKPOINT_PRODUCERS_MAX: usize = 20_000;

const PRODUCER_BYTES_MAX: usize = PRODUCER_BYTES + MAX_RECENT_BATCHES * BATCH_BYTES;
const _: () = assert!(
    9 + CHECKPOINT_LANES_MAX * LANE_BYTES + CHECKPOINT_PRODUCERS_MAX * PRODUCER_BYTES_MAX
        <= FRAME_PAYLOAD_BYTES_MAX
);

/// Identifies a producer in a lane of the shard.
type ProducerKey = (StreamId, Partition, ProducerId);

/// A summary of one lane's dropped frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedLane {
    /// The tenant that owns the stream.
    pub tenant: TenantId,
    /// The lane's first retained offset. It usually equals `end`, but is lower on a replica that kept older events
    /// while it was offline.
    pub start: Offset,
    /// The offset after the last dropped event.
    pub end: Offset,
    /// Number of dropped events.
    pub events: u64,
    /// Dropped payload bytes.
    pub bytes: u64,
    /// The HLC timestamp of the last dropped frame.
    pub last_hlc: Hlc,
    /// The highest known timestamp of the dropped events.
    pub last_timestamp: Timestamp,
}

/// The position of the last frame in a dropped run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedEnd {
    pub seq: Seq,
    pub log_epoch: LogEpoch,
    pub hlc: Hlc,
    /// The chain hash that the next frame must continue.
    pub chain: Chain,
}

/// A summary of consecutive dropped frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedRun {
    first: Seq,
    last: FrameHeader,
    lanes: BTreeMap<(StreamId, Partition), DroppedLane>,
    /// Each producer's recent batches among the dropped frames, kept to deduplicate retries.
    producers: BTreeMap<ProducerKey, ProducerState>,
}

impl DroppedRun {
    /// Starts a run of dropped frames with one frame. `timestamp` is the highest timestamp of that frame's events.
    pub fn new(header: &FrameHeader, timestamp: Timestamp) -> Self {
        let (lanes, producers) = Default::default();
        let mut run = Self { first: header.seq, last: *header, lanes, producers };
        run.read_count(header, timestamp);
        run
    }

    /// Decodes the run that a checkpoint replaces.
    ///
    /// # Errors
    /// Fails if the frame is not a checkpoint, or this version cannot decode it.
    pub fn from_checkpoint(checkpoint: &Frame) -> Result<Self, &'static str> {
        let header = checkpoint.header;
        let decoded =
            if header.kind == FrameKind::Checkpoint { decode_payload(&checkpoint.payload) } else { None };
        let (lanes, producers) = decoded.ok_or("the checkpoint cannot be decoded")?;
        if header.last_seq() < header.seq {
            return Err("the checkpoint ends before it starts");
        }
        Ok(Self { first: header.seq, last: header, lanes, producers })
    }

    /// Returns the seq of the first dropped frame.
    pub fn first(&self) -> Seq {
        self.first
    }

    /// Returns the seq of the last dropped frame.
    pub fn last(&self) -> Seq {
        self.last.last_seq()
    }

    /// Returns the seq, epoch, HLC and chain hash of the last dropped frame.
    pub fn end(&self) -> DroppedEnd {
        let FrameHeader { log_epoch, hlc, chain, .. } = self.last;
        DroppedEnd { seq: self.last(), log_epoch, hlc, chain }
    }

    /// Returns the summary of each lane.
    pub fn lanes(&self) -> impl Iterator<Item = (StreamId, Partition, &DroppedLane)> {
        self.lanes.iter().map(|((stream, partition), lane)| (*stream, *partition, lane))
    }

    /// Returns the state of the producers that have recent batches in the run.
    pub fn producers(&self) -> impl Iterator<Item = (StreamId, Partition, ProducerId, &ProducerState)> {
        self.producers.iter().map(|((stream, partition, id), state)| (*stream, *partition, *id, state))
    }

    /// Remembers a dropped batch, so that a retry by its producer can be deduplicated.
    pub fn record_batch(
        &mut self,
        (stream, partition, id): (StreamId, Partition, ProducerId),
        epoch: ProducerEpoch,
        batch: RecentBatch,
    ) {
        let state = self.producers.entry((stream, partition, id));
        state.or_insert_with(|| ProducerState::new(epoch)).add(epoch, batch);
    }

    /// Returns the encoded size of the checkpoint frame. This is an upper bound if producers are omitted.
    pub(crate) fn frame_len(&self) -> usize {
        let batches: usize = self.producers.values().map(|state| state.batches.len()).sum();
        let lanes = self.lanes.len() * LANE_BYTES;
        FRAME_HEADER_BYTES + 9 + lanes + self.producers.len() * PRODUCER_BYTES + batches * BATCH_BYTES
    }

    /// Extends the run with the next frame.
    pub fn add(&mut self, header: &FrameHeader, timestamp: Timestamp) {
        debug_assert_eq!(header.seq, self.last().next(), "a run has no gap");
        self.read_count(header, timestamp);
        self.last = *header;
    }

    /// Appends `next_run` if it is adjacent and both runs fit in one checkpoint. Returns whether it was appended.
    pub fn join(&mut self, next: &Self) -> bool {
        if next.first != self.last().next() || self.lanes.len() + next.lanes.len() > CHECKPOINT_LANES_MAX {
            return false;
        }
        for (lane, added) in &next.lanes {
            self.lanes
                .entry(*lane)
                .and_modify(|existing| {
                    let (events, bytes) = (existing.events + added.events, existing.bytes + added.bytes);
                    *existing = DroppedLane { events, bytes, ..*added };
                })
                .or_insert(*added);
        }
        for (producer, added) in &next.producers {
            added.batches.iter().for_each(|batch| self.record_batch(*producer, added.epoch, *batch));
        }
        self.last = next.last;
        true
    }

    /// Adapts the dropped range for a replica whose next frame is `first_seq`. `retained_start` returns a lane's start
    /// offset on that replica, so that the events it already has are kept.
    pub fn for_replica(
        mut self,
        first: Seq,
        mut retained_start: impl FnMut(StreamId, Partition) -> Option<Offset>,
    ) -> Self {
        self.first = self.first.max(first).min(self.last());
        for ((stream, partition), lane) in &mut self.lanes {
            lane.start = retained_start(*stream, *partition).unwrap_or(lane.end).min(lane.end);
        }
        let first = self.first;
        self.producers.retain(|_, state| {
            state.batches.retain(|batch| batch.seq >= first);
            !state.batches.is_empty()
        });
        self
    }

    /// Encodes the run as a checkpoint frame.
    pub fn frame(&self) -> Frame {
        let mut payload = Vec::with_capacity(self.frame_len());
        payload.put_u8(VERSION);
        payload.put_u32_le(self.lanes.len() as u32);
        for ((stream, partition), lane) in &self.lanes {
            payload.put_u64_le(stream.0);
            payload.put_u32_le(partition.0);
            payload.put_u32_le(lane.tenant.0);
            payload.put_u64_le(lane.start.0);
            payload.put_u64_le(lane.end.0);
            payload.put_u64_le(lane.events);
            payload.put_u64_le(lane.bytes);
            payload.put_u64_le(lane.last_hlc.0);
            payload.put_u64_le(lane.last_timestamp.0);
        }
        let min_seq = self.min_included_seq();
        let included = || self.producers.iter().filter(|(_, state)| state.last_seq() >= min_seq);
        payload.put_u32_le(included().count() as u32);
        for ((stream, partition, id), ProducerState { epoch, batches }) in included() {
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
        let fields = FrameHeader {
            kind: FrameKind::Checkpoint,
            seq: self.first,
            tenant: TenantId(0),
            stream: StreamId(0),
            partition: Partition(0),
            base_offset: Offset(self.last().0),
            events: 0,
            ..self.last
        };
        let mut frame = Frame::build(fields, Chain::GENESIS, Bytes::from(payload));
        frame.header.chain = self.last.chain;
        frame
    }

    /// Returns the seq that a producer's last batch must reach for the producer to be included. `None` if all producers
    /// fit.
    fn min_included_seq(&self) -> Option<Seq> {
        let excess = self.producers.len().checked_sub(CHECKPOINT_PRODUCERS_MAX).filter(|count| *count > 0)?;
        let mut last: Vec<Option<Seq>> = self.producers.values().map(ProducerState::last_seq).collect();
        *last.select_nth_unstable(excess).1
    }

    fn read_count(&mut self, header: &FrameHeader, timestamp: Timestamp) {
        if header.kind != FrameKind::Events {
            return;
        }
        let added = DroppedLane {
            tenant: header.tenant,
            start: header.next_offset(),
            end: header.next_offset(),
            events: u64::from(header.events),
            bytes: u64::from(header.payload_len),
            last_hlc: header.hlc,
            last_timestamp: timestamp,
        };
        let lane = self.lanes.entry((header.stream, header.partition)).or_insert(DroppedLane {
            events: 0,
            bytes: 0,
            ..added
        });
        let (events, bytes) = (lane.events + added.events, lane.bytes + added.bytes);
        *lane = DroppedLane { events, bytes, last_timestamp: lane.last_timestamp.max(timestamp), ..added };
    }
}

type DecodedPayload = (BTreeMap<(StreamId, Partition), DroppedLane>, BTreeMap<ProducerKey, ProducerState>);

/// Decodes a checkpoint payload. Returns `None` if it is malformed or has another version.
fn decode_payload(mut payload: &[u8]) -> Option<DecodedPayload> {
    let bytes = &mut payload;
    if bytes.try_get_u8().ok()? != VERSION {
        return None;
    }
    let (mut lanes, mut producers) = DecodedPayload::default();
    for _ in 0..read_count(bytes, LANE_BYTES, CHECKPOINT_LANES_MAX)? {
        let key = (StreamId(bytes.try_get_u64_le().ok()?), Partition(bytes.try_get_u32_le().ok()?));
        let lane = DroppedLane {
            tenant: TenantId(bytes.try_get_u32_le().ok()?),
            start: Offset(bytes.try_get_u64_le().ok()?),
            end: Offset(bytes.try_get_u64_le().ok()?),
            events: bytes.try_get_u64_le().ok()?,
            bytes: bytes.try_get_u64_le().ok()?,
            last_hlc: Hlc(bytes.try_get_u64_le().ok()?),
            last_timestamp: Timestamp(bytes.try_get_u64_le().ok()?),
        };
        lanes.insert(key, lane);
    }
    for _ in 0..read_count(bytes, PRODUCER_BYTES, CHECKPOINT_PRODUCERS_MAX)? {
        let (stream, partition) =
            (StreamId(bytes.try_get_u64_le().ok()?), Partition(bytes.try_get_u32_le().ok()?));
        let (id, epoch) =
            (ProducerId(bytes.try_get_i64_le().ok()?), ProducerEpoch(bytes.try_get_i16_le().ok()?));
        let batch_count = usize::from(bytes.try_get_u8().ok()?);
        let batches = (0..batch_count).map(|_| batch(bytes)).collect::<Option<Vec<_>>>()?;
        if !(1..=MAX_RECENT_BATCHES).contains(&batch_count) {
            return None;
        }
        producers.insert((stream, partition, id), ProducerState { epoch, batches });
    }
    bytes.is_empty().then_some((lanes, producers))
}

/// Reads an item count, and checks it against `max_count` and the remaining bytes.
fn read_count(bytes: &mut &[u8], min_item_bytes: usize, max_count: usize) -> Option<usize> {
    let count = bytes.try_get_u32_le().ok()? as usize;
    (count <= max_count && count * min_item_bytes <= bytes.len()).then_some(count)
}

fn batch(bytes: &mut &[u8]) -> Option<RecentBatch> {
    Some(RecentBatch {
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

    fn events(seq: u64, stream: u64, base: u64, count: u32, prev: Chain) -> Frame {
        let fields = FrameHeader {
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
            events: count,
            payload_len: 0,
            payload_crc: 0,
            chain: Chain::GENESIS,
        };
        Frame::build(fields, prev, Bytes::from_static(b"ten bytes."))
    }

    #[test]
    fn checkpoint_summarises_dropped_frames_and_preserves_chain() {
        let first = events(1, 7, 0, 5, Chain::GENESIS);
        let second = events(2, 7, 5, 2, first.header.chain);
        let third = events(3, 8, 0, 1, second.header.chain);
        let fourth = events(4, 7, 7, 1, third.header.chain);
        let mut run = DroppedRun::new(&first.header, Timestamp(9));
        run.add(&second.header, Timestamp(4));
        assert!(run.join(&DroppedRun::new(&third.header, Timestamp(1))));
        assert!(!run.join(&DroppedRun::new(&first.header, Timestamp(1))), "it does not come next");
        let frame = Frame::parse(run.frame().to_bytes()).unwrap();
        assert_eq!(
            (frame.header.seq, frame.header.last_seq(), frame.header.log_epoch),
            (Seq(1), Seq(3), LogEpoch(1))
        );
        assert!(fourth.follows(frame.header.chain));
        let decoded = DroppedRun::from_checkpoint(&frame).unwrap();
        let lanes: Vec<_> = decoded
            .lanes()
            .map(|(stream, _, lane)| (stream.0, lane.end.0, lane.events, lane.bytes))
            .collect();
        assert_eq!(lanes, [(7, 7, 7, 20), (8, 1, 1, 10)]);
        assert_eq!(decoded.lanes().next().unwrap().2.last_timestamp, Timestamp(9));
        let rest = decoded.for_replica(Seq(2), |stream, _| (stream.0 == 7).then_some(Offset(3)));
        let starts: Vec<_> = rest.lanes().map(|(_, _, lane)| lane.start.0).collect();
        let rest = rest.frame().header;
        assert_eq!((rest.seq, rest.last_seq(), starts), (Seq(2), Seq(3), vec![3, 1]));
        assert!(DroppedRun::from_checkpoint(&first).is_err());
    }

    fn batch(seq: u64) -> RecentBatch {
        let sequence = seq as i32;
        let (base_offset, seq, hlc) = (Offset(seq), Seq(seq), Hlc(seq));
        RecentBatch { first_sequence: sequence, last_sequence: sequence, base_offset, seq, hlc }
    }

    /// Returns a run of frames `first` to `last` in one lane. Each frame's producer ID equals its seq.
    fn run(first: u64, last: u64) -> DroppedRun {
        let header = |seq| events(seq, 7, seq, 1, Chain::GENESIS).header;
        let mut run = DroppedRun::new(&header(first), Timestamp(1));
        (first + 1..=last).for_each(|seq| run.add(&header(seq), Timestamp(1)));
        for seq in first..=last {
            run.record_batch(
                (StreamId(7), Partition(0), ProducerId(seq as i64)),
                ProducerEpoch(0),
                batch(seq),
            );
        }
        run
    }

    #[test]
    fn checkpoint_includes_producers_of_dropped_batches() {
        let producer = |id| (StreamId(7), Partition(0), ProducerId(id));
        let mut joined = run(1, 2);
        let mut next = run(3, 4);
        next.record_batch(producer(1), ProducerEpoch(0), batch(4));
        assert!(joined.join(&next));
        let frame = joined.frame();
        assert_eq!(frame.encoded_len(), joined.frame_len());
        let decoded = DroppedRun::from_checkpoint(&frame).unwrap();
        assert_eq!(decoded, DroppedRun { last: frame.header, ..joined });
        let batch_seqs = |run: &DroppedRun| {
            let seqs = |state: &ProducerState| state.batches.iter().map(|batch| batch.seq.0).collect();
            run.producers().map(|(_, _, id, state)| (id.0, seqs(state))).collect::<Vec<(i64, Vec<u64>)>>()
        };
        assert_eq!(batch_seqs(&decoded), [(1, vec![1, 4]), (2, vec![2]), (3, vec![3]), (4, vec![4])]);
        let rest = decoded.for_replica(Seq(3), |_, _| None);
        assert_eq!(
            batch_seqs(&rest),
            [(1, vec![4]), (3, vec![3]), (4, vec![4])],
            "what a copy has itself is left out"
        );
    }

    #[test]
    fn checkpoint_keeps_most_recent_producers_when_over_limit() {
        let total = CHECKPOINT_PRODUCERS_MAX as u64 + 3;
        let included = DroppedRun::from_checkpoint(&run(1, total).frame()).unwrap();
        assert!(included.producers().map(|(_, _, id, _)| id.0 as u64).eq(4..=total));
    }

    #[test]
    fn rejects_truncated_or_overlong_payload() {
        let frame = run(1, 3).frame();
        for len in 0..frame.payload.len() {
            assert!(decode_payload(&frame.payload[..len]).is_none(), "{len} bytes");
        }
        assert!(decode_payload(&[&frame.payload[..], &[0]].concat()).is_none());
    }
}
