//! Tests that a copy equals its source on leaders, followers and mirrors, also after a crash or an index rebuild.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use meridian_batch::{TransactionMarker, set_transactional_flag};
use meridian_shard::{LaneCompaction, ShardPublishRequest, gap_frame};
use meridian_storage::index::{MemoryKeyValueStore, TransactionStatus};
use meridian_storage::{Frame, PowerLossMode};
use meridian_types::{Hlc, Lane, Offset, Origin, ProducerEpoch, RegionId, Timestamp};

use super::{MovedPlacement, TENANT, applied, copy, fill_source, lane_and_copy, run, stored_frames};
use crate::former_replica::{applied_log, follow, follower_node, run_process};
use crate::node::{NodeProcess, SimNode, build_publish, local_shard};

/// Returns what readers see of each frame.
fn contents(frames: &[Frame]) -> Vec<(Lane, [Offset; 3], Hlc, bool, Bytes)> {
    let describe = |Frame { header, payload }: &Frame| {
        let offsets = [header.previous_end(), header.base_offset, header.next_offset()];
        (header.lane(), offsets, header.event_hlc(), header.is_compacted(), payload.clone())
    };
    frames.iter().map(describe).collect()
}

/// Runs `check` after a rebuild of the node's index, and on a new follower and a new mirror of shard 0.
fn check_replicas(node: &mut SimNode, check: impl Fn(&NodeProcess)) {
    node.kv = Arc::new(MemoryKeyValueStore::new());
    let log = run(node, async |process, _| {
        check(process);
        applied_log(process)
    });
    run_process(&mut follower_node(1), async |process| {
        follow(process, &log).await;
        check(process);
    });
    run_process(
        &mut SimNode { local_origin: Origin::first(RegionId(3)), ..SimNode::new(2) },
        async |process| {
            let (mirror, end) =
                (process.host.get_or_open(local_shard(0)).unwrap(), log.last().unwrap().header.seq);
            let epoch = mirror
                .watch_progress()
                .wait_for(|progress| progress.accepts_writes)
                .await
                .unwrap()
                .leader_epoch;
            assert!(mirror.append_mirrored(epoch.unwrap(), log.clone()).await);
            mirror.watch_progress().wait_for(|progress| progress.applied_seq == end).await.unwrap();
            check(process);
        },
    );
}

#[test]
fn frames_after_a_gap_keep_their_offsets() {
    let (mut node, (lane, stored)) = (SimNode::new(1), lane_and_copy());
    let mut frames = run(&mut node, async |process, [target, source]| {
        let mut frames = fill_source(process, &source).await;
        frames[0] = gap_frame(TENANT, lane, Offset(0)..Offset(2), Hlc::ZERO);
        frames[4] = gap_frame(TENANT, lane, Offset(8)..Offset(10), Hlc::ZERO);
        frames[9] = gap_frame(TENANT, lane, Offset(18)..Offset(20), Hlc::ZERO);
        copy(&target, stored, &frames).await.unwrap();
        frames
    });
    frames.retain(|frame| !frame.header.is_gap());
    check_replicas(&mut node, |process| {
        let state = process.index.lane_state(stored).unwrap().unwrap();
        assert_eq!((state.start_offset.0, state.end_offset.0, state.last_hlc), (2, 20, frames[6].header.hlc));
        for expected in frames.chunks(1) {
            let read = process.host.reader().lane_frames(stored, expected[0].header.base_offset, 1).unwrap();
            assert_eq!(contents(&read.frames[..1]), contents(expected));
        }
    });
}

#[test]
fn compacted_lane_is_copied_and_compacted_again() {
    let (mut node, (lane, stored)) = (SimNode::new(2), lane_and_copy());
    let compact = async |process: &NodeProcess, survivors: BTreeSet<u64>| {
        let compaction = LaneCompaction {
            lane,
            before: Offset(20),
            survivors: survivors.iter().collect(),
            untouched: Vec::new(),
        };
        process.host.compact_lanes(vec![compaction]).await.unwrap();
    };
    let (copied, recompacted) = run(&mut node, async |process, [target, source]| {
        fill_source(process, &source).await;
        compact(process, BTreeSet::from([3, 4, 5, 12, 18, 19])).await;
        let copied = stored_frames(process, lane);
        copy(&target, stored, &copied).await.unwrap();
        compact(process, BTreeSet::from([3, 5, 18, 19])).await;
        (contents(&copied), contents(&stored_frames(process, lane)))
    });
    assert_eq!((copied.len(), recompacted.len()), (4, 3));
    check_replicas(&mut node, |process| assert_eq!(contents(&stored_frames(process, stored)), copied));
    node.placement = |sole| Arc::new(MovedPlacement(sole));
    run(&mut node, async |process, _| compact(process, BTreeSet::from([3, 5, 18, 19])).await);
    check_replicas(&mut node, |process| assert_eq!(contents(&stored_frames(process, stored)), recompacted));
}

#[test]
fn copy_keeps_transaction_outcomes_and_an_open_transaction_ends_in_it() {
    use TransactionStatus::{Aborted, Committed, Open};
    let (mut node, (lane, stored)) = (SimNode::new(3), lane_and_copy());
    let events = |sequence: i32| {
        let publish = build_publish(lane.partition, sequence, 1, 10);
        ShardPublishRequest { batch: set_transactional_flag(publish.batch.clone()), ..publish }
    };
    let producer = events(0).producer.unwrap().id;
    let marker = |transaction_number: i32, is_committed: bool| {
        let marker = TransactionMarker {
            producer,
            epoch: ProducerEpoch(0),
            is_committed,
            transaction_number,
            fences_previous_epoch: false,
        };
        ShardPublishRequest { batch: marker.to_batch(Timestamp(1)).unwrap(), producer: None, ..events(0) }
    };
    let statuses = |process: &NodeProcess| {
        let statuses = process.index.transaction_statuses(stored, Offset::ZERO, Offset(5)).unwrap();
        [0, 2, 4].map(|offset| statuses.status(producer, Offset(offset)))
    };
    run(&mut node, async |process, [target, source]| {
        for publish in [events(0), marker(1, true), events(1), marker(2, false), events(2)] {
            applied(&source, source.publish(publish).await.unwrap()).await;
        }
        copy(&target, stored, &stored_frames(process, lane)).await.unwrap();
        assert_eq!(process.host.reader().open_transactions().unwrap().len(), 1, "the copy is hidden");
    });
    check_replicas(&mut node, |process| assert_eq!(statuses(process), [Committed, Aborted, Open]));
    node.placement = |sole| Arc::new(MovedPlacement(sole));
    run(&mut node, async |process, [target, _]| {
        assert!(target.publish(events(2)).await.unwrap().is_duplicate);
        applied(&target, target.publish(marker(3, false)).await.unwrap()).await;
        assert!(process.host.reader().open_transactions().unwrap().is_empty(), "the source is hidden");
    });
    check_replicas(&mut node, |process| assert_eq!(statuses(process), [Committed, Aborted, Aborted]));
}

#[test]
fn copy_continues_after_a_crash_at_any_write() {
    let (_, stored) = lane_and_copy();
    let frames = run(&mut SimNode::new(0), async |process, [_, source]| fill_source(process, &source).await);
    for operation in 1.. {
        let (mut node, mut acknowledged) = (SimNode::new(operation), 0_usize);
        let disk = node.disk.clone();
        run(&mut node, async |process, [target, _]| {
            disk.crash_at_operation(disk.op_count() + operation);
            // The first page needs two rounds.
            for page in frames.chunks(8) {
                let Some(result) = process.unless_disk_fails(copy(&target, stored, page)).await else {
                    break;
                };
                result.unwrap();
                acknowledged += page.len();
            }
        });
        disk.lose_power(PowerLossMode::KeepRandom);
        run(&mut node, async |process, [target, _]| {
            let kept = stored_frames(process, stored).len();
            assert!(kept >= acknowledged, "operation {operation}");
            for page in frames[kept..].chunks(8) {
                copy(&target, stored, page).await.unwrap();
            }
            assert_eq!(contents(&stored_frames(process, stored)), contents(&frames));
        });
        if acknowledged == frames.len() {
            return;
        }
    }
}
