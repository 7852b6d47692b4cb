//! A deterministic workload, and a naive model of what the index must return for it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use meridian_storage::index::{
    BatchProducerInfo, FrameIndexUpdate, Index, IndexedFrame, LaneState, LastAppliedFrame,
    MAX_RECENT_BATCHES, ProducerState, RecentProducerBatch, UsageRow,
};
use meridian_storage::{ChainHash, Frame, FrameHeader, FrameKind, FrameLocation, HeaderExtension};
use meridian_types::{
    Hlc, Lane, LogEpoch, Offset, Origin, Partition, ProducerEpoch, ProducerId, RegionId, Seq, ShardId,
    ShardNo, StreamId, TenantId, Timestamp, shard_of,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Number of shards in each of the two origins.
pub const SHARDS_PER_ORIGIN: u16 = 3;
pub const STREAM_COUNT: u64 = 3;
pub const PARTITIONS_PER_STREAM: u32 = 4;
const TENANT: TenantId = TenantId::DEFAULT;
const START_TIME_MS: u64 = 1_700_000_000_000;

/// All shards of the workload.
pub fn shards() -> Vec<ShardId> {
    let origins = [Origin::first(RegionId(1)), Origin::first(RegionId(2))];
    origins
        .into_iter()
        .flat_map(|origin| (0..SHARDS_PER_ORIGIN).map(move |no| ShardId { origin, no: ShardNo(no) }))
        .collect()
}

/// Returns all lanes of a shard.
pub fn lanes_in(shard: ShardId) -> Vec<Lane> {
    (1..=STREAM_COUNT)
        .flat_map(|stream| {
            (0..PARTITIONS_PER_STREAM).map(move |partition| (StreamId(stream), Partition(partition)))
        })
        .filter(|&(stream, partition)| shard_of(stream, partition, SHARDS_PER_ORIGIN) == shard.no)
        .map(|(stream, partition)| Lane { stream, partition, origin: shard.origin })
        .collect()
}

/// Generates a shard's log frame by frame.
pub struct LogGenerator {
    shard: ShardId,
    lanes: Vec<Lane>,
    rng: StdRng,
    last_mark: LastAppliedFrame,
    lane_ends: BTreeMap<Lane, Offset>,
    next_sequences: BTreeMap<(Lane, ProducerId, ProducerEpoch), i32>,
    location: FrameLocation,
    has_holes: bool,
}

impl LogGenerator {
    /// Creates the generator for a shard and seed, starting at seq 1.
    pub fn new(seed: u64, shard: ShardId) -> Self {
        let shard_salt = (u64::from(shard.origin.to_u32()) << 16) | u64::from(shard.no.0);
        Self {
            shard,
            lanes: lanes_in(shard),
            rng: StdRng::seed_from_u64(seed ^ shard_salt.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            last_mark: LastAppliedFrame {
                seq: Seq::ZERO,
                log_epoch: LogEpoch(1),
                hlc: Hlc::at(Timestamp(START_TIME_MS)),
                chain_hash: ChainHash::GENESIS,
            },
            lane_ends: BTreeMap::new(),
            next_sequences: BTreeMap::new(),
            location: FrameLocation { file_number: 1, byte_offset: 4096, len: 0 },
            has_holes: false,
        }
    }

    pub fn next_frame(&mut self) -> FrameIndexUpdate {
        let kind = match self.rng.random_range(0..20) {
            _ if self.lanes.is_empty() || self.last_mark.seq == Seq::ZERO => FrameKind::EpochStart,
            0 => FrameKind::EpochStart,
            1 => FrameKind::Tick,
            2 => FrameKind::CursorCommit,
            _ => FrameKind::Events,
        };
        let lane = match kind {
            FrameKind::Events => self.lanes[self.rng.random_range(0..self.lanes.len())],
            _ => Lane { stream: StreamId(0), partition: Partition(0), origin: self.shard.origin },
        };
        let event_count = if kind == FrameKind::Events { self.rng.random_range(1..20) } else { 0 };
        let lane_end = self.lane_ends.entry(lane).or_insert(Offset::ZERO);
        let mut extension = HeaderExtension::default();
        if self.has_holes && kind == FrameKind::Events {
            extension.hole_len = [0, 0, 0, 0, 1, 30, Offset::ERA_LENGTH][self.rng.random_range(0..7_usize)];
            extension.original_hlc = Hlc(if self.last_mark.seq.0 < 30 { self.last_mark.seq.0 } else { 0 });
        }
        let base_offset = lane_end.plus(extension.hole_len);
        *lane_end = base_offset.plus(u64::from(event_count));
        let log_epoch = LogEpoch(self.last_mark.log_epoch.0 + u32::from(kind == FrameKind::EpochStart));
        let hlc = Hlc(self.last_mark.hlc.0 + self.rng.random_range(1..1 << 20));
        let header_fields = FrameHeader {
            kind,
            origin: self.shard.origin,
            shard: self.shard.no,
            seq: self.last_mark.seq.next(),
            log_epoch,
            hlc,
            tenant: TENANT,
            stream: lane.stream,
            partition: lane.partition,
            base_offset,
            event_count,
            payload_len: 0,
            payload_crc: 0,
            extension,
            chain_hash: ChainHash::GENESIS,
        };
        let payload = vec![self.rng.random(); self.rng.random_range(0..300)];
        let frame = Frame::build(header_fields, self.last_mark.chain_hash, Bytes::from(payload));
        let header = frame.header;
        self.last_mark = LastAppliedFrame { seq: header.seq, log_epoch, hlc, chain_hash: header.chain_hash };
        self.location.byte_offset += u64::from(self.location.len) + 4096 * self.rng.random_range(0..2);
        self.location.len = u32::try_from(frame.encoded_len()).expect("a small frame");
        if self.location.byte_offset > 1 << 20 {
            self.location = FrameLocation {
                file_number: self.location.file_number + 1,
                byte_offset: 4096,
                ..self.location
            };
        }
        // Client timestamps arrive out of order.
        let max_timestamp = Timestamp(hlc.time().0.saturating_sub(self.rng.random_range(0..2_000)));
        let producer = self
            .rng
            .random_bool(0.7)
            .then(|| self.next_producer_batch(lane, event_count))
            .filter(|_| event_count > 0);
        FrameIndexUpdate {
            transaction: None,
            header,
            location: self.location,
            producer,
            max_timestamp,
            state_rows: None,
        }
    }

    fn next_producer_batch(&mut self, lane: Lane, events: u32) -> BatchProducerInfo {
        let id = ProducerId(self.rng.random_range(0..4));
        // Epochs increase over time, but an old epoch occasionally writes again.
        let epoch = ProducerEpoch((self.last_mark.seq.0 / 40) as i16 - i16::from(self.rng.random_bool(0.1)));
        let next_sequence = self.next_sequences.entry((lane, id, epoch)).or_insert(0);
        let first_sequence = *next_sequence;
        *next_sequence += events as i32;
        BatchProducerInfo { id, epoch, first_sequence, last_sequence: *next_sequence - 1 }
    }
}

/// The logs of all shards, generated on demand.
pub struct Workload {
    seed: u64,
    logs: BTreeMap<ShardId, (LogGenerator, Vec<FrameIndexUpdate>)>,
}

impl Workload {
    pub fn new(seed: u64) -> Self {
        let logs =
            shards().into_iter().map(|shard| (shard, (LogGenerator::new(seed, shard), Vec::new()))).collect();
        Self { seed, logs }
    }

    /// Creates a workload whose lanes have holes, and start with restored batches.
    pub fn with_holes(seed: u64) -> Self {
        let mut workload = Self::new(seed);
        workload.logs.values_mut().for_each(|(log, _)| log.has_holes = true);
        workload
    }

    /// Returns `count` frames of a shard, starting at `from`.
    pub fn frames(&mut self, shard: ShardId, from: Seq, count: usize) -> &[FrameIndexUpdate] {
        let (log, frames) = self.logs.get_mut(&shard).expect("a shard of the workload");
        let from = usize::try_from(from.0 - 1).expect("a short log");
        while frames.len() < from + count {
            frames.push(log.next_frame());
        }
        &frames[from..from + count]
    }

    /// Asserts that the index matches the model for all frames that the index has applied.
    pub fn check_index(&mut self, index: &Index) {
        let seed = self.seed;
        let applied_marks: BTreeMap<ShardId, LastAppliedFrame> =
            index.last_applied_frames().expect("marks").into_iter().collect();
        let mut lanes = Vec::new();
        let mut usage: BTreeMap<StreamId, UsageRow> = BTreeMap::new();
        for shard in shards() {
            let applied_frame_count = applied_marks.get(&shard).map_or(0, |mark| mark.seq.0 as usize);
            let frames = self.frames(shard, Seq(1), applied_frame_count).to_vec();
            let context = format!("seed {seed}, shard {shard}, {applied_frame_count} frames");
            assert_eq!(
                index.last_applied_frame(shard).expect("a mark"),
                frames.last().map(applied_mark_of),
                "{context}"
            );
            let locations: Vec<_> = frames.iter().map(|frame| (frame.header.seq, frame.location)).collect();
            assert!(
                index.frame_locations(shard, Seq(0), usize::MAX).expect("places") == locations,
                "{context}"
            );
            for lane in lanes_in(shard) {
                let is_in_lane = |frame: &&FrameIndexUpdate| {
                    frame.header.kind == FrameKind::Events && frame.header.lane() == lane
                };
                let frames: Vec<FrameIndexUpdate> = frames.iter().filter(is_in_lane).cloned().collect();
                let lane_state = check_lane(index, lane, &frames, &format!("{context}, lane {lane}"));
                if let Some(lane_state) = lane_state {
                    let usage = usage.entry(lane.stream).or_default();
                    usage.event_count += lane_state.total_events;
                    usage.payload_bytes += lane_state.total_bytes;
                    lanes.push((lane, lane_state));
                }
            }
        }
        lanes.sort_by_key(|(lane, _)| *lane);
        assert_eq!(index.iter_lanes().collect::<Result<Vec<_>, _>>().expect("lanes"), lanes, "seed {seed}");
        assert_eq!(index.all_lanes().expect("lanes"), lanes, "seed {seed}");
        for stream in (1..=STREAM_COUNT).map(StreamId) {
            let stream_lanes: Vec<_> =
                lanes.iter().filter(|(lane, _)| lane.stream == stream).copied().collect();
            assert_eq!(index.lanes_of(stream).expect("lanes"), stream_lanes, "seed {seed}");
            let expected_usage = usage.get(&stream).copied().unwrap_or_default();
            assert_eq!(
                index.usage(TENANT, stream).expect("usage"),
                expected_usage,
                "seed {seed}, stream {stream}"
            );
        }
    }
}

/// Returns the position that the index records for a shard once `frame` is applied.
pub fn applied_mark_of(frame: &FrameIndexUpdate) -> LastAppliedFrame {
    let FrameHeader { seq, log_epoch, hlc, chain_hash, .. } = frame.header;
    LastAppliedFrame { seq, log_epoch, hlc, chain_hash }
}

fn indexed_frame(frame: &FrameIndexUpdate) -> IndexedFrame {
    IndexedFrame {
        is_copied: frame.header.is_copied(),
        previous_end: frame.header.previous_end(),
        base_offset: frame.header.base_offset,
        event_count: frame.header.event_count,
        shard: frame.header.shard_id(),
        seq: frame.header.seq,
        location: frame.location,
    }
}

fn check_lane(index: &Index, lane: Lane, frames: &[FrameIndexUpdate], context: &str) -> Option<LaneState> {
    let state = frames.last().map(|last_frame| LaneState {
        shard: last_frame.header.shard_id(),
        tenant: TENANT,
        start_offset: Offset::ZERO,
        end_offset: last_frame.header.next_offset(),
        last_hlc: last_frame.header.hlc,
        last_batch_max_timestamp: last_frame.max_timestamp,
        max_timestamp: frames.iter().map(|frame| frame.max_timestamp).max().expect("at least one frame"),
        total_bytes: frames.iter().map(|frame| u64::from(frame.header.payload_len)).sum(),
        total_events: frames.iter().map(|frame| u64::from(frame.header.event_count)).sum(),
        dropped_bytes: 0,
        trailing_hole_len: 0,
    });
    assert_eq!(index.lane_state(lane).expect("a lane"), state, "{context}");
    let indexed_frames: Vec<IndexedFrame> = frames.iter().map(indexed_frame).collect();
    assert!(index.read_lane(lane, Offset::ZERO, usize::MAX).expect("frames") == indexed_frames, "{context}");

    let end_offset = state.map_or(0, |state| state.end_offset.0);
    let hole_edges = indexed_frames
        .iter()
        .filter(|frame| frame.previous_end < frame.base_offset)
        .flat_map(|frame| [frame.previous_end.0, frame.base_offset.0 - 1, frame.base_offset.0]);
    for offset in (0..end_offset + 2).step_by(1 + end_offset as usize / 40).chain(hole_edges).map(Offset) {
        let contains_offset =
            |candidate: &&IndexedFrame| candidate.base_offset <= offset && offset < candidate.next_offset();
        let expected_frame = indexed_frames.iter().find(contains_offset).copied();
        assert_eq!(
            index.find_frame(lane, offset).expect("a frame"),
            expected_frame,
            "{context}, offset {offset}"
        );
        let following_frames: Vec<IndexedFrame> = indexed_frames
            .iter()
            .filter(|candidate| candidate.next_offset() > offset)
            .take(3)
            .copied()
            .collect();
        assert_eq!(
            index.read_lane(lane, offset, 3).expect("frames"),
            following_frames,
            "{context}, offset {offset}"
        );
    }

    let lookup_timestamps: BTreeSet<u64> = frames
        .iter()
        .step_by(1 + frames.len() / 40)
        .flat_map(|frame| [frame.max_timestamp.0 - 1, frame.max_timestamp.0, frame.max_timestamp.0 + 1])
        .chain([0, u64::MAX])
        .collect();
    for time in lookup_timestamps.into_iter().map(Timestamp) {
        let first_match = frames.iter().find(|frame| frame.max_timestamp >= time);
        let expected_offset = first_match.map(|frame| frame.header.base_offset);
        assert_eq!(
            index.offset_at_time(lane, time).expect("an offset"),
            expected_offset,
            "{context}, time {}",
            time.0
        );
    }

    let producers = index.producers_of(lane, ProducerId(0), usize::MAX).expect("producers");
    assert_eq!(producers, expected_producers(frames), "{context}");
    for (id, state) in producers {
        assert_eq!(
            index.producer_state(lane, id).expect("a producer"),
            Some(state),
            "{context}, producer {id}"
        );
    }
    state
}

/// Computes each producer's most recent batches in its highest epoch.
fn expected_producers(frames: &[FrameIndexUpdate]) -> Vec<(ProducerId, ProducerState)> {
    let producer_frames = || frames.iter().filter_map(|frame| Some((frame, frame.producer?)));
    let producer_ids: BTreeSet<ProducerId> = producer_frames().map(|(_, batch)| batch.id).collect();
    let producer_state_of = |id| {
        let epoch =
            producer_frames().filter(|(_, batch)| batch.id == id).map(|(_, batch)| batch.epoch).max()?;
        let mut batches: Vec<RecentProducerBatch> = producer_frames()
            .filter(|(_, batch)| batch.id == id && batch.epoch == epoch)
            .map(|(frame, batch)| RecentProducerBatch {
                first_sequence: batch.first_sequence,
                last_sequence: batch.last_sequence,
                base_offset: frame.header.base_offset,
                seq: frame.header.seq,
                hlc: frame.header.hlc,
            })
            .collect();
        batches.drain(..batches.len().saturating_sub(MAX_RECENT_BATCHES));
        Some((id, ProducerState { epoch, batches }))
    };
    producer_ids.into_iter().filter_map(producer_state_of).collect()
}
