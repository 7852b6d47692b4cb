//! Tests lanes with a gap: frames that the source dropped before this replica fetched them.

use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::index::{FrameIndexUpdate, Index, MemoryKeyValueStore};
use meridian_storage::{ChainHash, DroppedFrameRun, Frame, FrameHeader, FrameKind, FrameLocation, SimDisk};
use meridian_types::{
    Hlc, Incarnation, Lane, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardId, ShardNo, StreamId,
    TenantId, Timestamp,
};

const SHARD: ShardId =
    ShardId { origin: Origin { region: RegionId(1), incarnation: Incarnation(1) }, no: ShardNo(0) };
const EVENTS_PER_FRAME: u64 = 10;

fn lane() -> Lane {
    Lane { stream: StreamId(7), partition: Partition(0), origin: SHARD.origin }
}

fn frame_location_for(seq: Seq) -> FrameLocation {
    FrameLocation { file_number: 1, byte_offset: 4096 * seq.0, len: 88 + 10 }
}

/// Builds `count` frame headers that form a valid hash chain. Each header's HLC time equals its seq.
fn build_headers(count: u64) -> Vec<FrameHeader> {
    let mut chain_hash = ChainHash::GENESIS;
    let build_header = |seq| {
        let header_fields = FrameHeader {
            kind: FrameKind::Events,
            origin: SHARD.origin,
            shard: SHARD.no,
            seq: Seq(seq),
            log_epoch: LogEpoch(1),
            hlc: Hlc::at(Timestamp(seq)),
            tenant: TenantId::DEFAULT,
            stream: lane().stream,
            partition: lane().partition,
            base_offset: Offset((seq - 1) * EVENTS_PER_FRAME),
            event_count: EVENTS_PER_FRAME as u32,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        };
        let header = Frame::build(header_fields, chain_hash, Bytes::from_static(b"ten events")).header;
        chain_hash = header.chain_hash;
        header
    };
    (1..=count).map(build_header).collect()
}

fn frame_effects(header: FrameHeader, time: u64) -> FrameIndexUpdate {
    FrameIndexUpdate {
        transaction: None,
        header,
        location: frame_location_for(header.seq),
        producer: None,
        max_timestamp: Timestamp(time),
        state_rows: None,
    }
}

fn open_with_deletion_log(kv: &Arc<MemoryKeyValueStore>, disk: &SimDisk) -> Index {
    let index = Index::open(kv.clone()).unwrap();
    index.open_deletion_log(Arc::new(disk.clone()), Timestamp(1)).unwrap();
    index
}

fn readable_offsets(index: &Index) -> Vec<u64> {
    index.read_lane(lane(), Offset::ZERO, 100).unwrap().iter().map(|frame| frame.base_offset.0).collect()
}

#[test]
fn deleted_events_stay_deleted_after_a_crash_a_rebuild_and_a_copy() {
    let frames: Vec<_> = build_headers(4).into_iter().map(|header| frame_effects(header, 1)).collect();
    let new_store = || Arc::new(MemoryKeyValueStore::new());
    let (kv, disk) = (new_store(), SimDisk::new(1));
    let index = open_with_deletion_log(&kv, &disk);
    index.apply(SHARD, &frames).unwrap();
    index.flush().unwrap();
    let deletion = index.plan_deletion(lane(), Offset(35)).unwrap().unwrap();
    index.deletions().record(&[deletion]).unwrap();
    kv.crash();
    let restarted = open_with_deletion_log(&kv, &disk);
    assert_eq!(readable_offsets(&restarted), [30]);

    let new_replica = open_with_deletion_log(&new_store(), &SimDisk::new(2));
    new_replica.adopt_deletions(&[deletion]).unwrap();
    // A new log learns the deletions that only the index has, as after an upgrade.
    let upgraded_disk = SimDisk::new(3);
    open_with_deletion_log(&kv, &upgraded_disk);
    let rebuilt = [&disk, &upgraded_disk].map(|disk| open_with_deletion_log(&new_store(), disk));
    for index in rebuilt.into_iter().chain([new_replica]) {
        for frame in frames.chunks(1) {
            assert!(readable_offsets(&index).is_empty());
            index.apply(SHARD, frame).unwrap();
        }
        assert_eq!(readable_offsets(&index), [30]);
        assert_eq!(index.lane_state(lane()), restarted.lane_state(lane()));
        assert_eq!(index.dead_bytes_by_file()[&1].bytes, 3 * 98);
    }
}

#[test]
fn deletion_spares_newer_events_that_reuse_its_offsets() {
    let frames: Vec<_> = build_headers(3).into_iter().map(|header| frame_effects(header, 1)).collect();
    let (kv, disk) = (Arc::new(MemoryKeyValueStore::new()), SimDisk::new(1));
    let index = open_with_deletion_log(&kv, &disk);
    index.apply(SHARD, &frames[..1]).unwrap();
    let mut deletion = index.plan_deletion(lane(), Offset(10)).unwrap().unwrap();
    deletion.before_offset = Offset(30);
    index.deletions().record(&[deletion]).unwrap();
    index.apply(SHARD, &frames[1..]).unwrap();
    assert_eq!(readable_offsets(&open_with_deletion_log(&kv, &disk)), [10, 20]);
}

/// Builds an index with frames 1 to 3, a checkpoint frame that replaces the deleted frames 4 to 6, and `extra_frames`
/// more frames from a producer with a slow clock.
fn index_with_gap(extra_frames: u64) -> Index {
    let index = Index::open(std::sync::Arc::new(MemoryKeyValueStore::new())).unwrap();
    let headers = build_headers(9);
    let frame_effects = |seq: u64, time| frame_effects(headers[seq as usize - 1], time);
    index.apply(SHARD, &[frame_effects(1, 1), frame_effects(2, 2), frame_effects(3, 3)]).unwrap();
    // On the source replica, one checkpoint frame covers frames 1 to 6.
    let mut dropped_run = DroppedFrameRun::new(&headers[0], Timestamp(1));
    (2..=6).for_each(|seq| dropped_run.add(&headers[seq as usize - 1], Timestamp(seq)));
    let dropped_run = dropped_run.narrow_to_missing_frames(Seq(4), |_, _| Some(Offset::ZERO));
    let skip_counts = index.skip_dropped_frames(SHARD, &dropped_run, frame_location_for(Seq(4))).unwrap();
    assert_eq!(
        (skip_counts.skipped_events, skip_counts.skipped_bytes),
        (3 * EVENTS_PER_FRAME, 30),
        "what it had is not counted again"
    );
    let late_frames: Vec<_> = (7..7 + extra_frames).map(|seq| frame_effects(seq, 5)).collect();
    index.apply(SHARD, &late_frames).unwrap();
    index
}

#[test]
fn lane_can_start_inside_gap() {
    for extra_frames in [0, 1] {
        let index = index_with_gap(extra_frames);
        let now = Timestamp(100);
        assert_eq!(index.trim(lane(), Offset(45), now).unwrap().removed_events, 3 * EVENTS_PER_FRAME);
        assert_eq!(
            index.lane_state(lane()).unwrap().unwrap().start_offset,
            Offset(45),
            "{extra_frames} frames follow"
        );
        index.trim(lane(), Offset(u64::MAX), now).unwrap();
        let lane_state = index.lane_state(lane()).unwrap().unwrap();
        assert_eq!(
            (lane_state.start_offset, lane_state.end_offset),
            (Offset(60 + extra_frames * EVENTS_PER_FRAME), Offset(60 + extra_frames * EVENTS_PER_FRAME))
        );
    }
}

/// Frames 1 to 301 are deleted, but only the file with frame 301 has been compacted when the index is rebuilt.
#[test]
fn rebuild_does_not_count_frames_before_a_checkpoint_as_retained() {
    let index = Index::open(std::sync::Arc::new(MemoryKeyValueStore::new())).unwrap();
    let headers = build_headers(302);
    for header in &headers[..300] {
        index.apply(SHARD, &[frame_effects(*header, 1)]).unwrap();
    }
    let dropped_run = DroppedFrameRun::new(&headers[300], Timestamp(1));
    index.skip_dropped_frames(SHARD, &dropped_run, frame_location_for(Seq(301))).unwrap();
    index.apply(SHARD, &[frame_effects(headers[301], 1)]).unwrap();
    let state = index.lane_state(lane()).unwrap().unwrap();
    assert_eq!((state.start_offset, state.total_bytes - state.dropped_bytes), (Offset(3010), 10));
    assert_eq!(index.dead_bytes_by_file()[&1].bytes, 300 * 98, "their file can be compacted");
}

#[test]
fn time_lookup_finds_earlier_events_after_gap() {
    let offset_at = |time| index_with_gap(1).offset_at_time(lane(), Timestamp(time)).unwrap();
    assert_eq!((offset_at(2), offset_at(5), offset_at(7)), (Some(Offset(10)), Some(Offset(60)), None));
}

#[test]
fn reports_skipped_bytes_and_trimmed_lanes() {
    let index = index_with_gap(1);
    assert_eq!(index.lane_changes().last_unreceived_byte_range(lane()), Some(30..60));
    assert_eq!(index.lane_changes().take_changed_lanes(SHARD), None);
    index.trim(lane(), Offset(u64::MAX), Timestamp(100)).unwrap();
    assert_eq!(index.lane_changes().take_changed_lanes(SHARD), Some([lane()].into()));
    let lane_state = index.lane_state(lane()).unwrap().unwrap();
    assert_eq!(
        (lane_state.total_bytes, lane_state.start_offset),
        (70, lane_state.end_offset),
        "what it adds up to stays"
    );
}
