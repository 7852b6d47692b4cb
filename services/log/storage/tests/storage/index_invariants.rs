//! Tests the index's invariants on the in-memory store.

use std::sync::{Arc, Barrier};

use crate::index_model::{Workload, applied_mark_of, lanes_in, shards};
use bytes::Bytes;
use meridian_storage::index::{
    Family, FrameIndexUpdate, Index, IndexError, KeyValueStore, KvBatch, MemoryKeyValueStore,
    MetadataRowKind, RowError, TransactionBatchRole, UsageRow, keys,
};
use meridian_storage::{ChainHash, Frame, FrameHeader, FrameLocation};
use meridian_types::{Offset, ProducerEpoch, ProducerId, Seq, ShardNo, TenantId, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn open_index() -> (Arc<MemoryKeyValueStore>, Index) {
    let kv = Arc::new(MemoryKeyValueStore::new());
    let index = Index::open(kv.clone()).expect("create index");
    (kv, index)
}

/// Returns the first `count` frames of one lane, renumbered as a shard's whole log.
fn single_lane_frames(workload: &mut Workload, count: usize) -> Vec<FrameIndexUpdate> {
    let shard = *shards().iter().find(|shard| !lanes_in(**shard).is_empty()).expect("a shard with lanes");
    let frames = workload.frames(shard, Seq(1), 400);
    let lane = frames.iter().find(|frame| frame.header.event_count > 0).expect("events").header.lane();
    let lane_frames =
        frames.iter().filter(|frame| frame.header.event_count > 0 && frame.header.lane() == lane);
    let mut rechained_frames = Vec::new();
    for frame in lane_frames.take(count) {
        push_chained_frame(&mut rechained_frames, frame.clone());
    }
    rechained_frames
}

/// Appends `frame` with the next seq and a matching chain.
fn push_chained_frame(frames: &mut Vec<FrameIndexUpdate>, frame: FrameIndexUpdate) {
    let (seq, chain_hash) = frames
        .last()
        .map_or((Seq(1), ChainHash::GENESIS), |last| (last.header.seq.next(), last.header.chain_hash));
    let extension_len = Frame::build(frame.header, chain_hash, Bytes::new()).header.payload_len;
    let payload = Bytes::from(vec![7; (frame.header.payload_len - extension_len) as usize]);
    let built_frame = Frame::build(FrameHeader { seq, ..frame.header }, chain_hash, payload);
    frames.push(FrameIndexUpdate { header: built_frame.header, ..frame });
}

#[test]
fn matches_model_across_crashes() {
    for seed in 0..150 {
        let mut workload = if seed < 75 { Workload::new(seed) } else { Workload::with_holes(seed) };
        let mut rng = StdRng::seed_from_u64(seed);
        let (kv, mut index) = open_index();
        let shards = shards();
        for _ in 0..rng.random_range(1..60) {
            match rng.random_range(0..20) {
                0 => {
                    let durable_mark: Vec<_> =
                        shards.iter().map(|&shard| index.last_durable_frame(shard)).collect();
                    kv.crash();
                    index = Index::open(kv.clone()).expect("reopen index after crash");
                    for (&shard, durable_mark) in shards.iter().zip(durable_mark) {
                        // The in-memory store persists exactly what was flushed.
                        assert_eq!(
                            index.last_applied_frame(shard).expect("a mark"),
                            durable_mark,
                            "seed {seed}"
                        );
                        assert_eq!(index.last_durable_frame(shard), durable_mark, "seed {seed}");
                    }
                    workload.check_index(&index);
                }
                1 | 2 => {
                    index.flush().expect("a flush");
                    for &shard in &shards {
                        assert_eq!(
                            index.last_durable_frame(shard),
                            index.last_applied_frame(shard).expect("a mark")
                        );
                    }
                }
                _ => {
                    let shard = shards[rng.random_range(0..shards.len())];
                    let from = index
                        .last_applied_frame(shard)
                        .expect("a mark")
                        .map_or(Seq(1), |mark| mark.seq.next());
                    let run = workload.frames(shard, from, rng.random_range(0..20));
                    index.apply(shard, run).expect("apply frames");
                }
            }
        }
        workload.check_index(&index);
    }
}

#[test]
fn trims_and_checkpoints_do_not_count_holes_as_deleted() {
    for seed in 0..10 {
        let frames = single_lane_frames(&mut Workload::with_holes(seed), 20);
        let (shard, lane) = (frames[0].header.shard_id(), frames[0].header.lane());
        let (_, index) = open_index();
        index.apply(shard, &frames).unwrap();
        for FrameIndexUpdate { header, .. } in &frames {
            index.trim(lane, header.base_offset, Timestamp(1)).unwrap();
            assert_eq!(index.lane_state(lane).unwrap().unwrap().start_offset, header.previous_end());
            let first = index.read_lane(lane, Offset::ZERO, 1).unwrap()[0];
            assert_eq!((first.previous_end, first.base_offset), (header.previous_end(), header.base_offset));
        }

        let mut run = meridian_storage::DroppedFrameRun::new(&frames[0].header, Timestamp(1));
        frames[1..19].iter().for_each(|frame| run.add(&frame.header, Timestamp(1)));
        let (_, mirror) = open_index();
        mirror.skip_dropped_frames(shard, &run, frames[0].location).unwrap();
        mirror.apply(shard, &frames[19..]).unwrap();
        let [expected, actual] = [&index, &mirror].map(|index| index.lane_state(lane).unwrap().unwrap());
        assert_eq!(
            (actual.start_offset, actual.total_events, actual.dropped_bytes),
            (expected.start_offset, expected.total_events, expected.dropped_bytes)
        );
    }
}

#[test]
fn applying_invalid_frames_leaves_index_unchanged() {
    let mut workload = Workload::new(1);
    let (_, index) = open_index();
    let valid_frames = single_lane_frames(&mut workload, 4);
    let shard = valid_frames[0].header.shard_id();
    let lane = valid_frames[0].header.lane();
    index.apply(shard, &valid_frames[..2]).expect("two frames");
    let state_before =
        (index.last_applied_frame(shard), index.lane_state(lane), index.frame_locations(shard, Seq(0), 99));

    let with_altered_header = |change: &dyn Fn(&mut FrameHeader)| {
        let mut run = valid_frames[..3].to_vec();
        let mut bad_frame = valid_frames[3].clone();
        change(&mut bad_frame.header);
        push_chained_frame(&mut run, bad_frame);
        run[2..].to_vec()
    };
    let frames_with_gap = with_altered_header(&|header| header.base_offset = header.base_offset.plus(1));
    let frames_with_overlap = with_altered_header(&|header| header.base_offset.0 -= 1);
    let frames_without_events = with_altered_header(&|header| header.event_count = 0);
    let other_shard_frames = with_altered_header(&|header| header.shard = ShardNo(header.shard.0 ^ 1));
    let mut frames_with_broken_chain = valid_frames[2..].to_vec();
    frames_with_broken_chain[1].header.chain_hash = ChainHash([9; 16]);
    let (lane_end_offset, seq) = (valid_frames[3].header.base_offset, Seq(4));

    let cases = [
        (
            vec![valid_frames[3].clone()],
            IndexError::OutOfOrder { shard, expected_seq: Seq(3), actual_seq: Seq(4) },
        ),
        (
            vec![valid_frames[1].clone(), valid_frames[2].clone()],
            IndexError::OutOfOrder { shard, expected_seq: Seq(3), actual_seq: Seq(2) },
        ),
        (
            vec![valid_frames[2].clone(), valid_frames[2].clone()],
            IndexError::OutOfOrder { shard, expected_seq: Seq(4), actual_seq: Seq(3) },
        ),
        (
            frames_with_gap,
            IndexError::LaneGap { lane, lane_end_offset, batch_base_offset: lane_end_offset.plus(1), seq },
        ),
        (
            frames_with_overlap,
            IndexError::LaneGap {
                lane,
                lane_end_offset,
                batch_base_offset: Offset(lane_end_offset.0 - 1),
                seq,
            },
        ),
        (frames_without_events, IndexError::InvalidEventCount { lane, seq, event_count: 0 }),
        (
            other_shard_frames.clone(),
            IndexError::WrongShard {
                expected_shard: shard,
                actual_shard: other_shard_frames[1].header.shard_id(),
                seq,
            },
        ),
        (frames_with_broken_chain, IndexError::ChainMismatch { shard, seq }),
    ];
    for (run, expected) in cases {
        assert_eq!(index.apply(shard, &run), Err(expected));
        assert_eq!(
            (
                index.last_applied_frame(shard),
                index.lane_state(lane),
                index.frame_locations(shard, Seq(0), 99)
            ),
            state_before
        );
    }
    index.apply(shard, &valid_frames[2..]).expect("apply valid frames");
    assert_eq!(index.last_applied_frame(shard), Ok(valid_frames.last().map(applied_mark_of)));
}

#[test]
fn rejects_lane_in_second_shard() {
    let (_, index) = open_index();
    let valid_frames = single_lane_frames(&mut Workload::new(2), 2);
    let home_shard = valid_frames[0].header.shard_id();
    index.apply(home_shard, &valid_frames[..1]).expect("a frame");
    let mut moved_frames = Vec::new();
    let mut frame = valid_frames[1].clone();
    frame.header.shard = ShardNo(home_shard.no.0 ^ 1);
    push_chained_frame(&mut moved_frames, frame.clone());
    let other_shard = frame.header.shard_id();
    let error = IndexError::LaneShardMismatch {
        lane: frame.header.lane(),
        expected_shard: home_shard,
        actual_shard: other_shard,
        seq: Seq(1),
    };
    assert_eq!(index.apply(other_shard, &moved_frames), Err(error));
}

#[test]
fn finds_first_batch_at_or_after_time() {
    let (_, index) = open_index();
    let mut frames = single_lane_frames(&mut Workload::new(3), 5);
    for (frame, time) in frames.iter_mut().zip([100, 50, 100, 300, 200]) {
        frame.max_timestamp = Timestamp(time);
    }
    let lane = frames[0].header.lane();
    let find_offset_at_time = |time| index.offset_at_time(lane, Timestamp(time)).expect("an offset");
    assert_eq!(find_offset_at_time(0), None, "nothing is applied");
    index.apply(frames[0].header.shard_id(), &frames).expect("the frames");
    let base_offset_of = |number: usize| Some(frames[number].header.base_offset);
    // The batches with timestamps 50 and 200 come after batches with higher timestamps, so no time lookup returns
    // them.
    let expected = [(0, 0), (50, 0), (51, 0), (100, 0), (101, 3), (200, 3), (300, 3)];
    for (time, number) in expected {
        assert_eq!(find_offset_at_time(time), base_offset_of(number), "time {time}");
    }
    assert_eq!(find_offset_at_time(301), None);
}

#[test]
fn retains_last_five_batches_of_highest_epoch() {
    let (_, index) = open_index();
    let mut frames = single_lane_frames(&mut Workload::new(4), 9);
    let id = ProducerId(77);
    for (number, (frame, epoch)) in (0i32..).zip(frames.iter_mut().zip([1, 1, 1, 1, 1, 1, 1, 2, 1])) {
        frame.producer = Some(meridian_storage::index::BatchProducerInfo {
            id,
            epoch: ProducerEpoch(epoch),
            first_sequence: number,
            last_sequence: number,
        });
    }
    let (shard, lane) = (frames[0].header.shard_id(), frames[0].header.lane());
    let producer_state = || {
        let state = index.producer_state(lane, id).expect("a producer").expect("known");
        (state.epoch.0, state.batches.iter().map(|batch| batch.first_sequence).collect::<Vec<_>>())
    };
    // The producer state is the same whether frames are applied singly or together.
    for frame in &frames[..6] {
        index.apply(shard, std::slice::from_ref(frame)).expect("a frame");
    }
    assert_eq!(producer_state(), (1, vec![1, 2, 3, 4, 5]));
    index.apply(shard, &frames[6..8]).expect("frames");
    assert_eq!(producer_state(), (2, vec![7]), "a higher epoch resets the state");
    index.apply(shard, &frames[8..]).expect("a frame");
    assert_eq!(producer_state(), (2, vec![7]), "an epoch that was passed changes nothing");
    assert_eq!(index.producer_state(lane, ProducerId(78)), Ok(None));
}

#[test]
fn concurrent_threads_apply_each_frame_once() {
    let mut workload = Workload::new(5);
    let (_, index) = open_index();
    let shards = shards();
    let frames_by_shard: Vec<Vec<FrameIndexUpdate>> =
        shards.iter().map(|&shard| workload.frames(shard, Seq(1), 200).to_vec()).collect();
    // Two threads race to apply each shard's frames. Exactly one thread must succeed for each group of frames.
    let start_barrier = Barrier::new(2 * shards.len());
    let applied_run_count: usize = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..2 * shards.len())
            .map(|worker| {
                let (shard, frames) = (shards[worker / 2], &frames_by_shard[worker / 2]);
                let (start_barrier, index) = (&start_barrier, &index);
                scope.spawn(move || {
                    start_barrier.wait();
                    let apply_with_retry = |run: &[FrameIndexUpdate]| loop {
                        match index.apply(shard, run) {
                            Ok(()) => return true,
                            // Retry until the preceding frames are applied. Give up if the other thread has already
                            // applied this run of frames.
                            Err(IndexError::OutOfOrder { expected_seq, actual_seq, .. })
                                if expected_seq < actual_seq =>
                            {
                                std::thread::yield_now();
                            }
                            Err(IndexError::OutOfOrder { .. }) => return false,
                            Err(error) => panic!("{error}"),
                        }
                    };
                    frames.chunks(5).filter(|run| apply_with_retry(run)).count()
                })
            })
            .collect();
        workers.into_iter().map(|worker| worker.join().expect("a worker")).sum()
    });
    assert_eq!(applied_run_count, shards.len() * 200 / 5);
    workload.check_index(&index);
}

#[test]
fn stores_cursors_by_kind_and_name() {
    let (kv, index) = open_index();
    index.put_metadata_row(MetadataRowKind::MirrorPosition, b"eu", b"1").expect("a put");
    index.put_metadata_row(MetadataRowKind::GroupState, b"eu", b"2").expect("a put");
    index.flush().expect("a flush");
    index.put_metadata_row(MetadataRowKind::GroupState, b"eu", b"3").expect("a put");
    assert_eq!(index.metadata_row(MetadataRowKind::GroupState, b"eu"), Ok(Some(b"3".to_vec())));
    kv.crash();
    assert_eq!(index.metadata_row(MetadataRowKind::GroupState, b"eu"), Ok(Some(b"2".to_vec())));
    assert_eq!(index.metadata_row(MetadataRowKind::MirrorPosition, b"eu"), Ok(Some(b"1".to_vec())));
    assert_eq!(index.metadata_row(MetadataRowKind::MirrorPosition, b"e"), Ok(None));
}

#[test]
fn rejects_newer_format_without_writing() {
    let kv = Arc::new(MemoryKeyValueStore::new());
    put(&*kv, Family::Default, keys::FORMAT_VERSION_KEY, &(keys::LATEST_FORMAT_VERSION + 1).to_le_bytes());
    let error = Index::open(kv.clone()).err();
    assert_eq!(
        error,
        Some(IndexError::NewerFormat {
            found_version: keys::LATEST_FORMAT_VERSION + 1,
            supported_version: keys::LATEST_FORMAT_VERSION
        })
    );
    kv.crash();
    assert_eq!(kv.get(Family::Default, keys::FORMAT_VERSION_KEY), Ok(None), "the refusal has flushed");
}

#[test]
fn index_stays_at_format_3_until_first_transaction() {
    let (kv, index) = open_index();
    let has_format = |format: u32| {
        kv.get(Family::Default, keys::FORMAT_VERSION_KEY) == Ok(Some(format.to_le_bytes().to_vec()))
    };
    let frames = single_lane_frames(&mut Workload::new(1), 4);
    let (shard, lane) = (frames[0].header.shard_id(), frames[0].header.lane());
    index.apply(shard, &frames[..2]).expect("frames");
    index.trim(lane, frames[1].header.base_offset, Timestamp(1)).expect("a trim");
    index.flush().expect("a flush");

    let index = Index::open(kv.clone()).expect("an index of format 3");
    index.apply(shard, &frames[2..3]).expect("a frame");
    assert!(has_format(3), "the release before can still open it");
    let transaction = Some(TransactionBatchRole::Events(ProducerId(1), ProducerEpoch(0)));
    index.apply(shard, &[FrameIndexUpdate { transaction, ..frames[3].clone() }]).expect("a frame");
    assert_eq!(index.first_open_transaction_offset(lane), Ok(Some(frames[3].header.base_offset)));
    assert_eq!(index.read_lane(lane, frames[1].header.base_offset, usize::MAX).expect("frames").len(), 3);
    kv.crash();
    assert!(has_format(4), "and from now on not, whatever is lost");
}

/// Rewrites the index in format 1, which has one key-value entry per frame.
fn rewrite_as_format_1(index: &Index, kv: &MemoryKeyValueStore, from: Seq) {
    for shard in shards() {
        for (seq, location) in index.frame_locations(shard, from, usize::MAX).expect("places") {
            let [file, offset_bytes, len] = [
                &location.file_number.to_le_bytes()[..],
                &location.byte_offset.to_le_bytes(),
                &location.len.to_le_bytes(),
            ];
            put(
                kv,
                Family::Places,
                &keys::frame_location_key(shard, seq),
                &[&[1], file, offset_bytes, len].concat(),
            );
        }
        for lane in lanes_in(shard) {
            for frame in index.read_lane(lane, Offset::ZERO, usize::MAX).expect("frames") {
                let location = [
                    &frame.location.file_number.to_le_bytes()[..],
                    &frame.location.byte_offset.to_le_bytes(),
                    &frame.location.len.to_le_bytes(),
                ];
                let (events, no) = (frame.event_count.to_le_bytes(), frame.shard.no.0.to_le_bytes());
                let encoded_row =
                    [&[1], &events[..], &no, &frame.seq.0.to_le_bytes(), &location.concat()].concat();
                put(kv, Family::Offsets, &keys::lane_offset_key(lane, frame.base_offset), &encoded_row);
            }
        }
    }
    put(kv, Family::Default, keys::FORMAT_VERSION_KEY, &1u32.to_le_bytes());
    kv.flush().expect("a flush");
}

#[test]
fn upgrades_format_1_index() {
    for seed in 0..20 {
        let mut workload = Workload::new(seed);
        let (kv, index) = open_index();
        for shard in shards() {
            // Apply one frame at a time, so that no index entry covers several frames, which format 1 does not allow.
            for frame in workload.frames(shard, Seq(1), 50).to_vec() {
                index.apply(shard, &[frame]).expect("a frame");
            }
        }
        rewrite_as_format_1(&index, &kv, Seq(1));
        let index = Index::open(kv.clone()).expect("an index of format 1");
        let format_version = kv.get(Family::Default, keys::FORMAT_VERSION_KEY).expect("a read");
        assert_eq!(format_version, Some(keys::BASE_FORMAT_VERSION.to_le_bytes().to_vec()));
        workload.check_index(&index);
        for shard in shards() {
            for run in workload.frames(shard, Seq(51), 200).to_vec().chunks(70) {
                index.apply(shard, run).expect("frames");
            }
        }
        workload.check_index(&index);
        // Relocating frames works for index entries of either format, and leaves other frames untouched.
        for shard in shards() {
            let frames = workload.frames(shard, Seq(1), 250).to_vec();
            let relocations: Vec<_> = (frames.iter().step_by(3))
                .map(|frame| {
                    (
                        frame.header,
                        FrameLocation { file_number: 1000 + frame.location.file_number, ..frame.location },
                    )
                })
                .collect();
            index.relocate_frames(shard, &relocations).expect("relocate applied frames");
            let locations = index.frame_locations(shard, Seq(1), usize::MAX).expect("places");
            assert_eq!(locations.len(), frames.len());
            for (number, ((seq, location), frame)) in locations.into_iter().zip(&frames).enumerate() {
                let file_number = if number % 3 == 0 {
                    1000 + frame.location.file_number
                } else {
                    frame.location.file_number
                };
                assert_eq!(
                    (seq, location),
                    (frame.header.seq, FrameLocation { file_number, ..frame.location }),
                    "seed {seed}"
                );
                assert_eq!(index.frame_location(shard, seq), Ok(Some(location)));
                if frame.header.event_count > 0 {
                    let located_frame = index.find_frame(frame.header.lane(), frame.header.base_offset);
                    assert_eq!(located_frame.expect("a read").expect("a frame").location, location);
                }
            }
            // The second of two relocations names the wrong frame, so neither takes effect.
            let event_frame =
                frames.iter().find(|frame| frame.header.event_count > 0).expect("a frame of events");
            let seq = event_frame.header.seq.next();
            let wrong_relocation = (
                FrameHeader { seq, ..event_frame.header },
                FrameLocation { file_number: 5000, ..event_frame.location },
            );
            let state_before = index.frame_locations(shard, Seq(1), usize::MAX);
            let error =
                index.relocate_frames(shard, &[(frames[1].header, wrong_relocation.1), wrong_relocation]);
            assert_eq!(error, Err(IndexError::FrameNotApplied { shard, seq }), "seed {seed}");
            assert_eq!(index.frame_locations(shard, Seq(1), usize::MAX), state_before);
        }
    }
}

#[test]
fn open_rejects_rows_without_format_version() {
    let kv = Arc::new(MemoryKeyValueStore::new());
    put(&*kv, Family::Marks, b"row", b"row");
    assert_eq!(Index::open(kv).err(), Some(IndexError::MissingFormatVersion));
}

#[test]
fn error_identifies_damaged_row() {
    let (kv, index) = open_index();
    let shard = shards()[0];
    let row_error =
        |error| IndexError::InvalidRow { family: Family::Marks, key: keys::shard_key(shard).to_vec(), error };
    put(&*kv, Family::Marks, &keys::shard_key(shard), &[1, 2, 3]);
    assert_eq!(index.last_applied_frame(shard), Err(row_error(RowError::ValueTooShort)));
    assert_eq!(index.last_applied_frames(), Err(row_error(RowError::ValueTooShort)));
    assert_eq!(
        index.apply(shard, Workload::new(6).frames(shard, Seq(1), 1)),
        Err(row_error(RowError::ValueTooShort))
    );
    put(&*kv, Family::Marks, &keys::shard_key(shard), &[200, 2, 3]);
    assert_eq!(index.last_applied_frame(shard), Err(row_error(RowError::UnsupportedVersion(200))));
}

#[test]
fn empty_index_returns_nothing() {
    let (_, index) = open_index();
    let lane = lanes_in(shards()[0]).first().copied().unwrap_or_default();
    assert_eq!(index.lane_state(lane), Ok(None));
    assert_eq!(index.find_frame(lane, Offset(0)), Ok(None));
    assert_eq!(index.read_lane(lane, Offset(5), 9), Ok(Vec::new()));
    assert_eq!(index.last_applied_frame(shards()[0]), Ok(None));
    assert_eq!(index.last_durable_frame(shards()[0]), None);
    assert_eq!(index.usage(TenantId::DEFAULT, lane.stream), Ok(UsageRow::default()));
}

fn put(kv: &dyn KeyValueStore, family: Family, key: &[u8], value: &[u8]) {
    let mut batch = KvBatch::default();
    batch.put(family, key, value);
    kv.write(batch).expect("a write");
}
