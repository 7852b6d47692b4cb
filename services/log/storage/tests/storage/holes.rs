//! Tests lanes with a gap: frames that the source dropped before this replica fetched them.

use bytes::Bytes;
use meridian_storage::index::{FrameEffects, Index, MemoryKeyValue};
use meridian_storage::{Chain, Dropped, Frame, FrameHeader, FrameKind, Place};
use meridian_types::{
    Hlc, Incarnation, Lane, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardId, ShardNo, StreamId,
    TenantId, Timestamp,
};

const SHARD: ShardId =
    ShardId { origin: Origin { region: RegionId(1), incarnation: Incarnation(1) }, no: ShardNo(0) };
const EVENTS: u64 = 10;

fn lane() -> Lane {
    Lane { stream: StreamId(7), partition: Partition(0), origin: SHARD.origin }
}

fn place(seq: Seq) -> Place {
    Place { file: 1, at: 4096 * seq.0, len: 100 }
}

/// Builds chained headers whose HLC time equals their seq.
fn headers(count: u64) -> Vec<FrameHeader> {
    let mut chain = Chain::GENESIS;
    let header = |seq| {
        let fields = FrameHeader {
            kind: FrameKind::Events,
            origin: SHARD.origin,
            shard: SHARD.no,
            seq: Seq(seq),
            log_epoch: LogEpoch(1),
            hlc: Hlc::at(Timestamp(seq)),
            tenant: TenantId::DEFAULT,
            stream: lane().stream,
            partition: lane().partition,
            base_offset: Offset((seq - 1) * EVENTS),
            events: EVENTS as u32,
            payload_len: 0,
            payload_crc: 0,
            chain: Chain::GENESIS,
        };
        let header = Frame::build(fields, chain, Bytes::from_static(b"ten events")).header;
        chain = header.chain;
        header
    };
    (1..=count).map(header).collect()
}

/// Builds an index with frames 1 to 3, a checkpoint for 4 to 6, and `extra_frames` more from a producer with a slow
/// clock.
fn copy(more: u64) -> Index {
    let index = Index::open(std::sync::Arc::new(MemoryKeyValue::new())).unwrap();
    let headers = headers(9);
    let effects = |seq: u64, time| FrameEffects {
        transaction: None,
        header: headers[seq as usize - 1],
        place: place(Seq(seq)),
        producer: None,
        max_timestamp: Timestamp(time),
        kept: None,
    };
    index.apply(SHARD, &[effects(1, 1), effects(2, 2), effects(3, 3)]).unwrap();
    // The source has merged the checkpoint with all earlier frames.
    let mut run = Dropped::new(&headers[0], Timestamp(1));
    (2..=6).for_each(|seq| run.add(&headers[seq as usize - 1], Timestamp(seq)));
    let run = run.for_copy(Seq(4), |_, _| Some(Offset::ZERO));
    let skipped = index.skip(SHARD, &run, place(Seq(4))).unwrap();
    assert_eq!((skipped.events, skipped.bytes), (3 * EVENTS, 30), "what it had is not counted again");
    let late: Vec<_> = (7..7 + more).map(|seq| effects(seq, 5)).collect();
    index.apply(SHARD, &late).unwrap();
    index
}

#[test]
fn a_lane_can_begin_within_a_hole() {
    for more in [0, 1] {
        let index = copy(more);
        let now = Timestamp(100);
        assert_eq!(index.trim(lane(), Offset(45), now).unwrap().events, 3 * EVENTS);
        assert_eq!(index.lane(lane()).unwrap().unwrap().start, Offset(45), "{more} frames follow");
        index.trim(lane(), Offset(u64::MAX), now).unwrap();
        let state = index.lane(lane()).unwrap().unwrap();
        assert_eq!((state.start, state.end), (Offset(60 + more * EVENTS), Offset(60 + more * EVENTS)));
    }
}

#[test]
fn events_behind_a_hole_are_found_by_a_time_that_is_earlier() {
    let at = |time| copy(1).offset_at(lane(), Timestamp(time)).unwrap();
    assert_eq!((at(2), at(5), at(7)), (Some(Offset(10)), Some(Offset(60)), None));
}

#[test]
fn who_meters_is_told_which_bytes_never_came_and_which_lanes_were_trimmed() {
    let index = copy(1);
    assert_eq!(index.changes().skipped(lane()), Some(30..60));
    assert_eq!(index.changes().take(SHARD), None);
    index.trim(lane(), Offset(u64::MAX), Timestamp(100)).unwrap();
    assert_eq!(index.changes().take(SHARD), Some([lane()].into()));
    let state = index.lane(lane()).unwrap().unwrap();
    assert_eq!((state.bytes, state.start), (70, state.end), "what it adds up to stays");
}
