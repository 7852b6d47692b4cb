//! Tests how a node handles the shards that its region wrote before the region was restored (fault 22).
//!
//! The node keeps applied frames, discards unapplied frames before they become visible, refetches frames that other
//! regions have, and deduplicates retries.

use std::time::Duration;

use crate::node::{
    LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime,
};
use meridian_storage::{Frame, PowerLossMode};
use meridian_types::{Incarnation, Origin, Seq, ShardId, ShardNo};

const NEXT_ORIGIN: Origin = Origin { incarnation: Incarnation(2), ..LOCAL_ORIGIN };

/// Publishes batches `first_batch..end_batch`, each of two events, to shard 0.
async fn publish_batches(process: &NodeProcess, first_batch: i32, end_batch: i32) {
    let shard =
        process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
    for batch_index in first_batch..end_batch {
        shard.publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 10)).await.expect("an ack");
    }
}

fn read_log(process: &NodeProcess, shard: ShardId) -> Vec<Frame> {
    let applied_seq = process.host.get(shard).expect("open").progress().applied_seq;
    let (reader, mut log) = (process.host.reader(), Vec::new());
    while log.len() < applied_seq.0 as usize {
        log.extend(reader.read_applied_frames(shard, Seq(log.len() as u64 + 1), 10_000).expect("readable"));
    }
    log
}

/// Publishes six batches in the region's first incarnation, then kills the node. Only five of the batches are durably
/// recorded as applied. Returns the full log, because another region may have mirrored all of it.
fn run_first_incarnation(node: &mut SimNode) -> Vec<Frame> {
    let runtime = runtime();
    let (process, full_log) = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        publish_batches(&process, 0, 3).await;
        process.host.flush_index().await;
        publish_batches(&process, 3, 6).await;
        let full_log = read_log(&process, local_shard(0));
        (process, full_log)
    });
    drop(runtime);
    node.kill(process);
    node.disk.kill();
    full_log
}

#[test]
fn discards_unapplied_frames_and_refetches_them_from_a_mirror() {
    let mut node = SimNode::new(22);
    let full_log = run_first_incarnation(&mut node);
    assert_eq!(full_log.len(), 7, "an epoch's start and six batches");
    node.local_origin = NEXT_ORIGIN;
    for boot in 0..3 {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            let past_shard =
                process.host.get(local_shard(0)).expect("the past incarnation's shard should be open");
            let mut progress_rx = past_shard.watch_progress();
            progress_rx.wait_for(|progress| progress.leader_epoch.is_some()).await.expect("a task");
            let progress = past_shard.progress();
            assert_eq!((progress.appended_seq, progress.applied_seq), (Seq(6), Seq(6)), "life {boot}");
            assert!(read_log(&process, local_shard(0)) == full_log[..6], "life {boot}: the same bytes");
            if boot == 2 {
                // Refetch from a region that has one more frame.
                assert!(
                    past_shard
                        .append_mirrored(progress.leader_epoch.expect("it leads"), full_log[5..7].to_vec())
                        .await
                );
                progress_rx.wait_for(|progress| progress.applied_seq == Seq(7)).await.expect("a task");
                assert!(read_log(&process, local_shard(0)) == full_log);
                process.host.flush_index().await;
            }
            process
        });
        drop(runtime);
        node.kill(process);
        node.disk.lose_power(PowerLossMode::KeepNone);
    }
    let runtime = runtime();
    runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(read_log(&process, local_shard(0)) == full_log, "what came back stays");
        assert!(process.recovery.damage.is_empty(), "{:?}", process.recovery.damage);
    });
}

/// The last applied seq is written to the volume even if no further frame is written.
#[test]
fn persists_applied_position_when_idle() {
    let mut node = SimNode::new(24);
    node.applied_mark_delay = Duration::from_millis(1);
    node.writer_idle_delay = Duration::from_secs(3600);
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        publish_batches(&process, 0, 1).await;
        let mut progress_rx =
            process.host.get(local_shard(0)).expect("the local shard should be open").watch_progress();
        progress_rx.wait_for(|progress| progress.persisted_applied_seq == Seq(2)).await.expect("a task");
        process
    });
    drop(runtime);
    node.kill(process);
    node.disk.lose_power(PowerLossMode::KeepNone);
    node.local_origin = NEXT_ORIGIN;
    let runtime = self::runtime();
    runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        let mut progress_rx = process
            .host
            .get(local_shard(0))
            .expect("the past incarnation's shard should be open")
            .watch_progress();
        let applied = progress_rx.wait_for(|progress| progress.applied_seq == Seq(2)).await;
        applied.expect("the epoch start and one batch should be applied");
    });
}

#[test]
fn acks_retries_from_past_incarnation_and_continues_sequence() {
    let mut node = SimNode::new(23);
    let _ = run_first_incarnation(&mut node);
    node.local_origin = NEXT_ORIGIN;
    let runtime = runtime();
    runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let past_shard =
            process.host.get(local_shard(0)).expect("the past incarnation's shard should be open");
        past_shard
            .watch_progress()
            .wait_for(|progress| progress.applied_seq == Seq(6))
            .await
            .expect("a task");

        let current_shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        assert_eq!(current_shard.id, ShardId { origin: NEXT_ORIGIN, no: ShardNo(0) });
        // Retry six batches that the client sent without receiving an acknowledgement. Five survived in the past
        // incarnation, and one was lost with the region.
        for batch_index in 0..6 {
            let ack = current_shard
                .publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 10))
                .await
                .expect("an ack");
            let in_past_incarnation = batch_index < 5;
            assert_eq!(
                (ack.is_duplicate, ack.lane.origin == LOCAL_ORIGIN),
                (in_past_incarnation, in_past_incarnation),
                "batch {batch_index}"
            );
            let offset = if in_past_incarnation { batch_index as u64 * 2 } else { 0 };
            assert_eq!(ack.base_offset.0, offset, "batch {batch_index}");
        }
        // Retry the batches again. All must now be acknowledged as duplicates.
        for batch_index in 1..6 {
            let retry_ack = current_shard
                .publish(build_publish(partition_in_shard(0), batch_index * 2, 2, 10))
                .await
                .expect("an ack");
            assert!(retry_ack.is_duplicate, "batch {batch_index}");
        }
        assert_eq!(
            read_log(&process, current_shard.id).len(),
            2,
            "an epoch's start and the one that was lost"
        );
    });
}
