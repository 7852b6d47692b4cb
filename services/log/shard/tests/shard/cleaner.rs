//! Tests that the disk space of expired events is freed, and that mirrors continue past the deleted events. Both must
//! still hold after a restart, even if the index is lost.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::node::{
    LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime,
};
use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_shard::{
    CleanerConfig, DiskFullPolicy, LaneRetention, PublishAck, RetentionLookup, ShardPublishRequest,
};
use meridian_storage::compaction::FileCompactionPlan;
use meridian_storage::index::MemoryKeyValueStore;
use meridian_storage::{Disk, Frame, FrameKind, VolumeEntry};
use meridian_types::{Incarnation, Lane, Offset, Origin, RegionId, Seq, Timestamp};

const BATCH_COUNT: i32 = 300;
const FAST_CLEANER: CleanerConfig = CleanerConfig {
    lane_scan_interval: Duration::from_millis(10),
    max_dead_data_age: Duration::ZERO,
    file_removal_grace_period: Duration::from_millis(10),
};

fn test_lane() -> Lane {
    Lane { stream: STREAM, partition: partition_in_shard(0), origin: LOCAL_ORIGIN }
}

/// Returns a retention that keeps the newest `bytes` of each lane.
fn size_limit_retention(bytes: u64) -> RetentionLookup {
    Arc::new(move |_| Some(LaneRetention { max_retained_bytes: Some(bytes), ..LaneRetention::default() }))
}

pub async fn clean_until(
    process: &NodeProcess,
    retention: RetentionLookup,
    is_done: impl Fn(&NodeProcess) -> bool,
) {
    clean_with_config_until(process, FAST_CLEANER, retention, is_done).await;
}

async fn clean_with_config_until(
    process: &NodeProcess,
    config: CleanerConfig,
    retention: RetentionLookup,
    is_done: impl Fn(&NodeProcess) -> bool,
) {
    let host = process.host.clone();
    let cleaner_task =
        tokio::spawn(
            async move { host.run_cleaner(config, retention, DiskFullPolicy::Reject, |_| {}).await },
        );
    for _ in 0..2_000 {
        if is_done(process) {
            cleaner_task.abort();
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let dead_bytes_by_file = process.index.dead_bytes_by_file();
    panic!("{} bytes are left; dead: {dead_bytes_by_file:?}", process.host.stored_bytes());
}

/// Returns the lane's start offset, end offset and frames.
fn retained_lane_contents(process: &NodeProcess) -> (Offset, Offset, Vec<Frame>) {
    let reader = process.host.reader();
    let state = reader.lane_state(test_lane()).expect("an index").expect("a lane");
    let (mut frames, mut next_offset): (Vec<Frame>, _) = (Vec::new(), state.start_offset);
    while next_offset < state.end_offset {
        frames.extend(reader.lane_frames(test_lane(), next_offset, 1 << 20).expect("readable").frames);
        next_offset = frames.last().expect("a frame").header.next_offset();
    }
    (state.start_offset, state.end_offset, frames)
}

/// Returns whether the process has all the given frames. It may have more, because expired frames are mirrored too
/// until their file is compacted.
fn contains_all(process: &NodeProcess, (start, end, frames): &(Offset, Offset, Vec<Frame>)) -> bool {
    let actual_contents = retained_lane_contents(process);
    actual_contents.0 <= *start && actual_contents.1 == *end && actual_contents.2.ends_with(frames)
}

/// Returns whether all frames before the lane's start are dropped, so that a mirror cannot receive them.
fn are_expired_frames_dropped(process: &NodeProcess) -> bool {
    let dropped_range = process.index.dropped_seq_range(local_shard(0), Seq(1)).expect("an index");
    let first_retained_seq = retained_lane_contents(process).2.first().map(|frame| frame.header.seq);
    dropped_range.map(|(_, last_seq, _)| last_seq.next()) == first_retained_seq
}

/// Sends all missing frames from one process to its mirror, as a link does.
pub async fn catch_up_mirror(source: &NodeProcess, mirror: &NodeProcess) {
    let shard = local_shard(0);
    let mirror_shard = mirror.host.get_or_open(shard).expect("a copy");
    let mut progress_rx = mirror_shard.watch_progress();
    progress_rx.wait_for(|progress| progress.leader_epoch.is_some()).await.expect("a task");
    let source_applied_seq = source.host.get(shard).expect("open").progress().applied_seq;
    loop {
        let progress = mirror_shard.progress();
        if progress.applied_seq >= source_applied_seq {
            return;
        }
        let frames = source
            .host
            .reader()
            .read_applied_frames(shard, progress.appended_seq.next(), 20_000)
            .expect("readable");
        let last_seq = frames.last().expect("a frame").header.last_seq();
        assert!(mirror_shard.append_mirrored(progress.leader_epoch.expect("it leads"), frames).await);
        let wait_for_applied = progress_rx.wait_for(|progress| progress.applied_seq >= last_seq);
        tokio::time::timeout(Duration::from_secs(20), wait_for_applied)
            .await
            .expect("the mirror should apply the frames")
            .expect("a task");
    }
}

#[test]
fn reclaims_expired_events_and_mirrors_skip_them() {
    let mut node = SimNode::new(1);
    let mut remote_node = SimNode::new(2);
    remote_node.local_origin = Origin::first(RegionId(2));
    let shared_runtime = runtime();
    let (process, mirror_process, expected_contents) = shared_runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        for batch_index in 0..BATCH_COUNT {
            shard
                .publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 1_000))
                .await
                .expect("an ack");
        }
        let initial_bytes = process.host.stored_bytes();
        let is_space_reclaimed = |process: &NodeProcess| {
            process.host.stored_bytes() < initial_bytes / 4 && are_expired_frames_dropped(process)
        };
        clean_until(&process, size_limit_retention(20_000), is_space_reclaimed).await;
        let expected_contents = retained_lane_contents(&process);
        assert!(
            expected_contents.0 > Offset::ZERO && expected_contents.1 == Offset(2 * BATCH_COUNT as u64),
            "{:?}",
            (expected_contents.0, expected_contents.1)
        );
        assert!(
            expected_contents.2.iter().map(|frame| u64::from(frame.header.payload_len)).sum::<u64>()
                >= 20_000
        );

        let cached_frames =
            process.host.reader().cached_lane_frames(local_shard(0), test_lane(), Offset::ZERO, 1 << 20);
        assert!(cached_frames.is_none(), "what went is served from memory");

        let mirror_process = remote_node.start().expect("the disk should work");
        catch_up_mirror(&process, &mirror_process).await;
        assert!(contains_all(&mirror_process, &expected_contents), "the copy holds the same");
        // Publishing and mirroring continue normally.
        for batch_index in BATCH_COUNT..BATCH_COUNT + 5 {
            shard
                .publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 1_000))
                .await
                .expect("an ack");
        }
        catch_up_mirror(&process, &mirror_process).await;
        let expected_contents = retained_lane_contents(&process);
        assert!(contains_all(&mirror_process, &expected_contents), "the mirror continues");
        process.host.flush_index().await;
        mirror_process.host.flush_index().await;
        (process, mirror_process, expected_contents)
    });
    drop(shared_runtime);
    node.shut_down(process);
    remote_node.shut_down(mirror_process);

    for is_index_lost in [false, true] {
        for node in [&mut node, &mut remote_node] {
            if is_index_lost {
                node.kv = Arc::new(MemoryKeyValueStore::new());
            }
            let runtime = runtime();
            let process = runtime.block_on(async {
                let process = node.start().expect("the disk should work");
                assert!(process.wait_ready().await);
                let mut progress_rx = process.host.get(local_shard(0)).expect("open").watch_progress();
                let wait_fully_applied = progress_rx.wait_for(|progress| {
                    progress.leader_epoch.is_some() && progress.applied_seq == progress.appended_seq
                });
                tokio::time::timeout(Duration::from_secs(20), wait_fully_applied)
                    .await
                    .expect("all frames should be applied")
                    .expect("a task");
                assert!(contains_all(&process, &expected_contents), "without its index: {is_index_lost}");
                process
            });
            drop(runtime);
            node.shut_down(process);
        }
    }
}

/// A retried publish must be detected as a duplicate in two places: on the original node after an index rebuild, and on
/// a mirror that received only a checkpoint and then takes over the region.
#[test]
fn detects_retry_after_its_events_are_deleted() {
    const SENT_BATCHES: i32 = 80;
    async fn publish_last_batch(process: &NodeProcess) -> PublishAck {
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        shard
            .publish(build_publish(partition_in_shard(0), (SENT_BATCHES - 1) * 2, 2, 1_000))
            .await
            .expect("an ack")
    }
    let mut node = SimNode::new(5);
    let mut remote_node = SimNode::new(6);
    remote_node.local_origin = Origin::first(RegionId(2));
    let shared_runtime = runtime();
    let (process, mirror_process, original_ack) = shared_runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        for batch_index in 0..SENT_BATCHES - 1 {
            shard
                .publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 1_000))
                .await
                .expect("an ack");
        }
        let original_ack = publish_last_batch(&process).await;
        assert!(!original_ack.is_duplicate);
        let is_deleted = |process: &NodeProcess| {
            process.index.dropped_seq_range(local_shard(0), original_ack.seq).expect("an index").is_some()
        };
        clean_until(&process, size_limit_retention(0), is_deleted).await;
        let mirror_process = remote_node.start().expect("the disk should work");
        catch_up_mirror(&process, &mirror_process).await;
        process.host.flush_index().await;
        mirror_process.host.flush_index().await;
        (process, mirror_process, original_ack)
    });
    drop(shared_runtime);
    node.shut_down(process);
    remote_node.shut_down(mirror_process);
    node.kv = Arc::new(MemoryKeyValueStore::new());
    remote_node.local_origin = Origin { incarnation: Incarnation(2), ..LOCAL_ORIGIN };
    for node in [&mut node, &mut remote_node] {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            assert_eq!(publish_last_batch(&process).await, PublishAck { is_duplicate: true, ..original_ack });
            process
        });
        drop(runtime);
        node.shut_down(process);
    }
}

#[test]
fn shorter_retention_applies_immediately_despite_future_timestamps() {
    let mut node = SimNode::new(4);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        let mut batch = BatchBuilder::new(Codec::None);
        let event = Event { timestamp: Timestamp(3_786_912_000_000), ..Event::default() };
        [&event, &event].into_iter().for_each(|event| batch.push(event).expect("a small event"));
        let batch = batch.build().expect("a small batch");
        let future_dated_publish =
            ShardPublishRequest { batch, producer: None, ..build_publish(partition_in_shard(0), 0, 2, 0) };
        shard.publish(future_dated_publish).await.expect("an ack");
        let lookup_count = Arc::new(AtomicU32::new(0));
        let lookup_counter = lookup_count.clone();
        let shrinking_retention: RetentionLookup = Arc::new(move |_| {
            let max_age_secs = if lookup_counter.fetch_add(1, Ordering::Relaxed) < 5 { 3_600 } else { 0 };
            Some(LaneRetention {
                max_age: Some(Duration::from_secs(max_age_secs)),
                ..LaneRetention::default()
            })
        });
        clean_until(&process, shrinking_retention, |process| retained_lane_contents(process).0 == Offset(2))
            .await;
        assert!(lookup_count.load(Ordering::Relaxed) > 5);
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn files_sealed_early_by_releases_do_not_accumulate() {
    let mut node = SimNode::new(4);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        let config = CleanerConfig { max_dead_data_age: Duration::from_secs(24 * 3600), ..FAST_CLEANER };
        let mut sequences = (0..).step_by(2);
        for _ in 0..8 {
            // Fill two files and start a third, which the release of the first two then seals.
            let mut files = BTreeSet::new();
            while files.len() < 3 {
                let publish = build_publish(partition_in_shard(0), sequences.next().unwrap(), 2, 1_000);
                shard.publish(publish).await.expect("an ack");
                let location = process.index.frame_location(local_shard(0), shard.progress().applied_seq);
                files.extend(location.expect("an index").map(|location| location.file_number));
            }
            let is_reclaimed = |process: &NodeProcess| {
                retained_lane_contents(process).2.is_empty() && process.index.dead_bytes_by_file().len() <= 2
            };
            clean_with_config_until(&process, config, size_limit_retention(0), is_reclaimed).await;
        }
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn files_sealed_early_are_reclaimed_after_a_restart() {
    let (mut node, mut files) = (SimNode::new(4), BTreeSet::new());
    for is_restarted in [false, true] {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            if is_restarted {
                process.host.reader().enable_padding_compaction();
                let config =
                    CleanerConfig { max_dead_data_age: Duration::from_secs(24 * 3600), ..FAST_CLEANER };
                let are_removed = |process: &NodeProcess| {
                    let stored = process.host.reader().volume().file_numbers_and_lengths();
                    stored.iter().filter(|(file, _)| files.contains(file)).count() <= 1
                };
                process.index.trim(test_lane(), Offset(6), Timestamp(u64::MAX / 2)).expect("an index");
                clean_with_config_until(&process, config, size_limit_retention(u64::MAX), are_removed).await;
                return process;
            }
            let shard = process.host.local_shard(STREAM, partition_in_shard(0)).expect("a shard");
            for sequence in 0..6 {
                shard.publish(build_publish(partition_in_shard(0), sequence, 1, 0)).await.expect("an ack");
                files.insert(process.host.reader().volume().write_position().0);
                process.writer.release_files(&[], &[]).expect("a new file");
            }
            assert_eq!(files.len(), 6);
            // These full files stay, and make the short ones look almost empty.
            let other = process.host.local_shard(STREAM, partition_in_shard(1)).expect("a shard");
            for batch in 0..BATCH_COUNT {
                other
                    .publish(build_publish(partition_in_shard(1), batch * 8, 8, 1_000))
                    .await
                    .expect("an ack");
            }
            process.host.flush_index().await;
            process
        });
        drop(runtime);
        node.shut_down(process);
    }
}

/// Does the first steps of a file's compaction, without releasing the file.
fn move_live_frames(process: &NodeProcess, file: u64) {
    let reader = process.host.reader();
    let volume = reader.volume();
    let scanned = volume.scan(file).expect("a disk").expect("a file");
    let plan = FileCompactionPlan::plan(
        &scanned,
        &process.writer.log_ends(),
        &|_| Seq(u64::MAX),
        &process.index,
        volume,
    );
    let mut plan = plan.expect("an index").expect("a plan");
    while let Some(mut step) = plan.next_step(volume, 8 << 10).expect("readable") {
        let entries = std::mem::take(&mut step.entries);
        let locations = process.writer.write_priority_entries(&entries, false).expect("a disk");
        let (shard, result) = (step.shard, step.into_result(&locations.expect("space")));
        process.index.apply_compaction(shard, &result, Timestamp(u64::MAX / 2)).expect("an index");
    }
}

#[test]
fn files_whose_frames_moved_before_a_restart_are_reclaimed() {
    for index_state in ["flushed", "not flushed", "lost"] {
        let mut node = SimNode::new(4);
        let first_runtime = runtime();
        let (process, files, contents) = first_runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let shard = process.host.local_shard(STREAM, partition_in_shard(0)).expect("a shard");
            for batch in 0..BATCH_COUNT {
                let publish = build_publish(partition_in_shard(0), batch * 8, 8, 1_000);
                shard.publish(publish).await.expect("an ack");
            }
            process.host.flush_index().await;
            let stored = process.host.reader().volume().file_numbers_and_lengths();
            let files = [stored[1].0, stored[2].0];
            for file in files {
                move_live_frames(&process, file);
            }
            if index_state == "flushed" {
                process.host.flush_index().await;
            }
            let contents = retained_lane_contents(&process);
            (process, files, contents)
        });
        drop(first_runtime);
        node.shut_down(process);
        if index_state == "lost" {
            node.kv = Arc::new(MemoryKeyValueStore::new());
        }

        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let counted = Vec::from_iter(process.index.dead_bytes_by_file().into_keys());
            assert_eq!(counted, files, "the index was {index_state}");
            let config = CleanerConfig { max_dead_data_age: Duration::from_secs(24 * 3600), ..FAST_CLEANER };
            let are_removed = |process: &NodeProcess| {
                let stored = process.host.reader().volume().file_numbers_and_lengths();
                !stored.iter().any(|(file, _)| files.contains(file))
            };
            clean_with_config_until(&process, config, size_limit_retention(u64::MAX), are_removed).await;
            assert_eq!(retained_lane_contents(&process), contents);
            process
        });
        drop(runtime);
        node.shut_down(process);
    }
}

#[test]
fn old_copy_of_a_rewritten_frame_counts_as_dead() {
    let mut node = SimNode::new(4);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard = process.host.local_shard(STREAM, partition_in_shard(0)).expect("a shard");
        for batch in 0..BATCH_COUNT {
            shard.publish(build_publish(partition_in_shard(0), batch * 8, 8, 1_000)).await.expect("an ack");
        }
        let reader = process.host.reader();
        let shard_id = reader.lane_state(test_lane()).expect("an index").expect("a lane").shard;
        let frame = reader.read_applied_frames(shard_id, Seq(3), 1).expect("readable").remove(0);
        let header = frame.header;
        let old = process.index.frame_location(shard_id, header.seq).expect("an index").expect("a frame");
        let written = process.writer.write_priority_entries(&[VolumeEntry::MovedFrame(frame)], false);
        let new = written.expect("a disk").expect("space")[0].expect("a location");
        reader.relocate_copied_frame(header, new).expect("an index");
        assert_eq!(Vec::from_iter(process.index.dead_bytes_by_file().into_keys()), [old.file_number]);
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn data_that_was_deleted_while_the_clock_was_ahead_leaves_the_disk_on_time() {
    let mut node = SimNode::new(4);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard = process.host.local_shard(STREAM, partition_in_shard(0)).expect("a shard");
        for sequence in 0..2 {
            shard.publish(build_publish(partition_in_shard(0), sequence, 1, 0)).await.expect("an ack");
        }
        process.index.trim(test_lane(), Offset(1), Timestamp(u64::MAX / 2)).expect("an index");
        let file = *process.index.dead_bytes_by_file().keys().next().expect("a file with dead data");
        let config = CleanerConfig { max_dead_data_age: Duration::from_millis(50), ..FAST_CLEANER };
        let is_removed = |process: &NodeProcess| !process.index.dead_bytes_by_file().contains_key(&file);
        clean_with_config_until(&process, config, size_limit_retention(u64::MAX), is_removed).await;
        assert_eq!(retained_lane_contents(&process).2.len(), 1);
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn padding_is_reclaimed_and_compaction_then_stops() {
    let mut node = SimNode::new(5);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard = process.host.local_shard(STREAM, partition_in_shard(0)).expect("a shard");
        for sequence in 0..BATCH_COUNT {
            shard.publish(build_publish(partition_in_shard(0), sequence, 1, 0)).await.expect("an ack");
        }
        let (initial_bytes, contents) = (process.host.stored_bytes(), retained_lane_contents(&process));
        process.host.reader().enable_padding_compaction();
        let (written_bytes, idle_polls) = (Cell::new(0), Cell::new(0));
        let is_dense_and_idle = |process: &NodeProcess| {
            let usage = process.host.volume_usage();
            let is_idle = written_bytes.replace(usage.written_bytes) == usage.written_bytes;
            idle_polls.set(if is_idle { idle_polls.get() + 1 } else { 0 });
            usage.total_bytes < initial_bytes / 3 && idle_polls.get() > 30
        };
        clean_until(&process, size_limit_retention(u64::MAX), is_dense_and_idle).await;
        assert_eq!(retained_lane_contents(&process), contents);
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn deleted_stream_leaves_no_events_on_disk() {
    let mut node = SimNode::new(3);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        for batch_index in 0..20 {
            shard
                .publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 1_000))
                .await
                .expect("an ack");
        }
        let deleted_retention: RetentionLookup =
            Arc::new(|_| Some(LaneRetention { is_deleted: true, ..LaneRetention::default() }));
        let disk = node.disk.clone();
        let file_contains_events = move |name: String| {
            disk.contents(&name).is_some_and(|bytes| bytes.windows(200).any(|part| part == [b'.'; 200]))
        };
        let disk = node.disk.clone();
        let is_deleted =
            move |_: &NodeProcess| !disk.list().expect("list files").into_iter().any(&file_contains_events);
        let host = process.host.clone();
        assert!(!is_deleted(&process), "the events are on the disk");
        clean_until(&process, deleted_retention, is_deleted).await;
        assert_eq!(
            host.reader().lane_state(test_lane()).expect("an index").map(|lane| lane.start_offset),
            Some(Offset(40))
        );
        let reader = host.reader();
        let frames = reader.read_applied_frames(local_shard(0), Seq(1), 1 << 20).expect("readable");
        assert!(frames.iter().any(|frame| frame.header.kind == FrameKind::Checkpoint));
        process
    });
    drop(runtime);
    node.shut_down(process);
}
