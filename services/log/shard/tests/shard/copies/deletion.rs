//! Tests retention during a move, and the deletion of replaced and cancelled copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{
    CleanerConfig, DiskFullPolicy, LaneRetention, RetentionLookup, ShardElectionResult, ShardPlacementView,
    ShardPublishRequest, SingleNodePlacement, start_offset_for_size_limit,
};
use meridian_storage::index::MemoryKeyValueStore;
use meridian_storage::{Frame, FrameHeader, PowerLossMode};
use meridian_types::{Cursor, Lane, LeaderEpoch, LogEnd, Offset, ProducerId, ShardId, StreamId, Timestamp};

use super::{MovedPlacement, applied, copy, fill_source, lane_and_copy, run, stored_frames};
use crate::cleaner::clean_until;
use crate::former_replica::{is_on_disk, run_process, unless_crashed};
use crate::node::{NodeProcess, STREAM, SimNode, VOLUME_CONFIG, build_publish, local_shard};

const CLEANER: CleanerConfig = CleanerConfig {
    lane_scan_interval: Duration::from_millis(10),
    max_dead_data_age: Duration::from_secs(24 * 3600),
    file_removal_grace_period: Duration::from_millis(10),
};

/// Has discarded one generation of `STREAM`.
struct DiscardedPlacement(SingleNodePlacement, u32);

impl ShardPlacementView for DiscardedPlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        self.0.try_self_election(shard, promised, end)
    }

    fn is_generation_discarded(&self, stream: StreamId, generation: u32) -> bool {
        (stream, generation) == (STREAM, self.1)
    }
}

fn lookup(retention: LaneRetention) -> RetentionLookup {
    Arc::new(move |_| Some(retention.clone()))
}

fn start_of(process: &NodeProcess, stored: Lane) -> u64 {
    process.index.lane_state(stored).unwrap().unwrap().start_offset.0
}

async fn with_cleaner<T>(process: &NodeProcess, future: impl Future<Output = T>) -> T {
    tokio::select! {
        output = future => output,
        () = process.host.run_cleaner(CLEANER, lookup(LaneRetention::default()), DiskFullPolicy::Reject, |_| {}) => panic!("the cleaner failed"),
    }
}

#[test]
fn trims_apply_to_a_copy_at_once_and_limits_after_the_switch() {
    let (mut node, (lane, stored)) = (SimNode::new(1), lane_and_copy());
    let mut cursor = Cursor::start(STREAM);
    cursor.set(lane.origin, lane.partition, Offset(6));
    let retention = lookup(LaneRetention {
        trim_cursor: Some(cursor),
        max_retained_bytes: Some(1),
        ..LaneRetention::default()
    });
    run(&mut node, async |process, [target, source]| {
        copy(&target, stored, &fill_source(process, &source).await).await.unwrap();
        clean_until(process, retention.clone(), |process| start_of(process, stored) > 0).await;
        assert_eq!([start_of(process, lane), start_of(process, stored)], [18, 6]);
    });
    node.placement = |sole| Arc::new(MovedPlacement(sole));
    run(&mut node, async |process, _| {
        clean_until(process, retention, |process| {
            [start_of(process, lane), start_of(process, stored)] == [20, 18]
        })
        .await;
    });
}

#[test]
fn copy_counts_as_many_bytes_as_its_source() {
    let (mut node, (lane, stored)) = (SimNode::new(2), lane_and_copy());
    let batch_bytes = run(&mut node, async |process, [target, source]| {
        let frames = fill_source(process, &source).await;
        copy(&target, stored, &frames).await.unwrap();
        let [source, copy] = [lane, stored].map(|lane| process.index.lane_state(lane).unwrap().unwrap());
        assert_eq!(copy.total_bytes, source.total_bytes);
        frames[9].payload.len() as u64
    });
    node.placement = |sole| Arc::new(MovedPlacement(sole));
    run(&mut node, async |_, [target, _]| {
        target.publish(build_publish(lane.partition, 20, 2, 1_000)).await.unwrap();
    });
    // The replay applies the copied frames together with the new one.
    run(&mut node, async |process, _| {
        for (limit, start, batches) in [(3 * batch_bytes + 1, 14, 4), (batch_bytes, 20, 1), (0, 22, 0)] {
            let state = process.index.lane_state(stored).unwrap().unwrap();
            let new_start = start_offset_for_size_limit(&process.host.reader(), lane, &state, limit).unwrap();
            process.index.trim(stored, new_start, Timestamp(1)).unwrap();
            let state = process.index.lane_state(stored).unwrap().unwrap();
            assert_eq!(
                (state.start_offset.0, state.total_bytes - state.dropped_bytes),
                (start, batches * batch_bytes)
            );
        }
    });
}

#[test]
fn purge_erases_only_the_discarded_copy_despite_a_crash() {
    let (lane, stored) = lane_and_copy();
    let neighbour = Lane { stream: StreamId(2), ..lane };
    for operation in [1, 6, 12, 20, 1_000_000] {
        let mut node = SimNode::new(operation);
        let disk = node.disk.clone();
        let (originals, kept) = run(&mut node, async |process, [target, source]| {
            let originals = fill_source(process, &source).await;
            copy(&target, stored, &originals[..2]).await.unwrap();
            let publish =
                ShardPublishRequest { stream: neighbour.stream, ..build_publish(lane.partition, 0, 1, 10) };
            applied(&source, source.publish(publish).await.unwrap()).await;
            (originals, [stored, neighbour].map(|lane| stored_frames(process, lane)))
        });
        let count_on_disk = || originals.iter().filter(|frame| is_on_disk(&disk, &frame.payload)).count();
        assert_eq!(count_on_disk(), 10);
        node.placement = |sole| Arc::new(DiscardedPlacement(sole, 0));
        let purge = async |process: &NodeProcess| {
            with_cleaner(process, process.host.purge_discarded_copies(BTreeSet::from([STREAM]))).await
        };
        run(&mut node, async |process, _| {
            disk.crash_at_operation(disk.op_count() + operation);
            drop(unless_crashed(&disk, purge(process)).await);
        });
        disk.lose_power(PowerLossMode::KeepRandom);
        run(&mut node, async |process, _| assert_eq!(purge(process).await.unwrap(), None));
        assert_eq!(count_on_disk(), 2, "operation {operation}");
        node.kv = Arc::new(MemoryKeyValueStore::new());
        run(&mut node, async |process, _| {
            assert!(stored_frames(process, lane).is_empty());
            assert!(process.index.producers_of(lane, ProducerId(0), 1).unwrap().is_empty());
            assert!([stored, neighbour].map(|lane| stored_frames(process, lane)) == kept);
        });
    }
}

#[test]
fn cancelling_a_copy_frees_the_disk_that_it_filled() {
    let (mut node, (lane, stored)) = (SimNode::new(3), lane_and_copy());
    node.reserve_bytes = 4 * VOLUME_CONFIG.file_bytes;
    node.disk.set_capacity(20 * VOLUME_CONFIG.file_bytes);
    let originals = run(&mut node, async |process, [target, source]| {
        let originals = fill_source(process, &source).await;
        let Frame { header, payload } = originals[0].clone();
        let fill = async {
            for base_offset in (0..10_000).step_by(2).map(Offset) {
                let frame =
                    Frame::build(FrameHeader { base_offset, ..header }, header.chain_hash, payload.clone());
                copy(&target, stored, &[frame]).await.unwrap();
            }
        };
        let full = async {
            while !process.host.is_disk_full() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            () = fill => panic!("the disk should fill"),
            () = full => process.host.flush_index().await,
        }
        originals
    });
    node.placement = |sole| Arc::new(DiscardedPlacement(sole, 1));
    run_process(&mut node, async |process| {
        let publish = async {
            assert!(process.wait_ready().await);
            let source = process.host.get(local_shard(1)).unwrap();
            for batch in 10..40 {
                applied(
                    &source,
                    source.publish(build_publish(lane.partition, 2 * batch, 2, 1_000)).await.unwrap(),
                )
                .await;
            }
        };
        with_cleaner(process, publish).await;
        let frames = stored_frames(process, lane);
        assert!(frames.len() == 40 && frames.starts_with(&originals) && start_of(process, stored) > 0);
    });
}
