//! Tests that an erased shard leaves the index and the disk, and stays away after a restart, while other shards keep
//! their events.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{CleanerConfig, DiskFullPolicy, ShardOpenError, ShardPublishRequest};
use meridian_storage::index::MemoryKeyValueStore;
use meridian_storage::volume::volume_file_name;
use meridian_storage::{Disk, FrameLocation};
use meridian_types::{Lane, Offset, Partition, ShardId, ShardNo, StreamId};

use crate::node::{LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, partition_in_shard, runtime};

const SET_SHARD: ShardId = ShardId { origin: LOCAL_ORIGIN, no: ShardNo(1024) };
const SET_PARTITION: Partition = Partition(987_654);
/// Every event of `SET_PARTITION` starts with this text.
const MARKER: &[u8] = b"987654 ";
const BATCH_COUNT: i32 = 100;
/// Compacts nothing that is not marked as overdue, or mostly dead.
const CLEANER: CleanerConfig = CleanerConfig {
    lane_scan_interval: Duration::from_millis(10),
    max_dead_data_age: Duration::from_secs(24 * 3600),
    file_removal_grace_period: Duration::from_millis(10),
};

fn disk_has_marker(node: &SimNode) -> bool {
    node.disk.list().expect("a directory").iter().any(|name| {
        // The writer may have renamed or removed a spare file in the meantime.
        let Ok(file) = node.disk.open(name) else { return false };
        let mut bytes = vec![0; file.len().unwrap_or(0) as usize];
        file.read_at(&mut bytes, 0).is_ok() && bytes.windows(MARKER.len()).any(|window| window == MARKER)
    })
}

/// Writes a small batch to the set's shard after each large batch of another shard, so that they share all files.
async fn publish_to_both_shards(process: &NodeProcess) {
    let set_shard = process.host.get_or_open(SET_SHARD).expect("an open shard");
    assert!(process.wait_ready().await);
    let own_shard = process.host.local_shard(STREAM, partition_in_shard(0)).expect("an open shard");
    for sequence in 0..BATCH_COUNT {
        own_shard.publish(build_publish(partition_in_shard(0), sequence, 1, 4_000)).await.expect("an ack");
        let publish =
            ShardPublishRequest { stream: StreamId(2), ..build_publish(SET_PARTITION, sequence, 1, 0) };
        set_shard.publish(publish).await.expect("an ack");
    }
}

async fn first_set_frame_location(process: &NodeProcess) -> FrameLocation {
    let handle = process.host.get(SET_SHARD).expect("an open shard");
    handle.watch_progress().wait_for(|now| now.applied_seq == now.appended_seq).await.expect("a task");
    let lane = Lane { stream: StreamId(2), partition: SET_PARTITION, origin: LOCAL_ORIGIN };
    let frame = process.index.find_frame(lane, Offset::ZERO).expect("an index");
    frame.expect("a frame").location
}

/// Returns the number of a corrupt file that prevents the purge.
async fn erase_and_purge(process: &NodeProcess) -> Option<u64> {
    let host = process.host.clone();
    let cleaner = tokio::spawn(async move {
        host.run_cleaner(CLEANER, Arc::new(|_| None), DiskFullPolicy::Reject, |_| {}).await
    });
    let shards = process.host.shards_to_erase();
    assert_eq!(shards, BTreeSet::from([SET_SHARD]));
    // The write of the truncation can time out on an overloaded machine.
    while let Err(error) = process.host.erase_shards(&shards).await {
        assert_eq!(error.kind(), std::io::ErrorKind::TimedOut, "{error}");
    }
    let corrupt_file = process.host.purge_erased_shards(shards).await.expect("the purge");
    cleaner.abort();
    corrupt_file
}

async fn assert_only_own_shard_remains(process: &NodeProcess) {
    assert!(process.wait_ready().await);
    assert!(process.host.shards_to_erase().is_empty());
    assert!(matches!(process.host.get_or_open(SET_SHARD), Err(ShardOpenError::ShardErased)));
    assert_eq!(process.index.last_applied_frame(SET_SHARD).expect("an index"), None);
    let own_shard = process.host.local_shard(STREAM, partition_in_shard(0)).expect("an open shard");
    own_shard
        .watch_progress()
        .wait_for(|progress| progress.applied_seq == progress.appended_seq)
        .await
        .expect("a task");
    let [(lane, state)] = process.index.all_lanes().expect("an index")[..] else {
        panic!("expected one lane")
    };
    assert_eq!(
        (lane.stream, state.start_offset, state.end_offset),
        (STREAM, Offset::ZERO, Offset(BATCH_COUNT as u64))
    );
    let mut next_offset = Offset::ZERO;
    while next_offset < state.end_offset {
        let frames = process.host.reader().lane_frames(lane, next_offset, 1 << 20).expect("readable").frames;
        next_offset = frames.last().expect("a frame").header.next_offset();
    }
}

/// Runs `step` in a new process of the node.
fn run_process(node: &mut SimNode, step: impl AsyncFnOnce(&SimNode, &NodeProcess)) {
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        step(node, &process).await;
        process
    });
    drop(runtime);
    node.shut_down(process);
}

fn assert_stays_erased(node: &mut SimNode) {
    for is_index_lost in [false, true] {
        assert!(!disk_has_marker(node));
        if is_index_lost {
            node.kv = Arc::new(MemoryKeyValueStore::new());
        }
        run_process(node, async |_, process| assert_only_own_shard_remains(process).await);
    }
}

#[test]
fn erases_a_running_shard() {
    let mut node = SimNode::new(1);
    run_process(&mut node, async |node, process| {
        publish_to_both_shards(process).await;
        assert!(disk_has_marker(node));
        let handle = process.host.get(SET_SHARD).expect("an open shard");
        node.erased_shards.lock().push(SET_SHARD.no);
        erase_and_purge(process).await;
        assert!(handle.read_committed_seq().await.is_err(), "a handle must not keep the shard running");
        assert_only_own_shard_remains(process).await;
    });
    assert_stays_erased(&mut node);
}

#[test]
fn erases_a_shard_with_a_corrupt_event() {
    let mut node = SimNode::new(3);
    run_process(&mut node, async |node, process| {
        publish_to_both_shards(process).await;
        let location = first_set_frame_location(process).await;
        let last_byte = location.byte_offset + u64::from(location.len) - 1;
        assert!(node.disk.flip_bits(&volume_file_name(location.file_number), last_byte, 1));
        node.erased_shards.lock().push(SET_SHARD.no);
        erase_and_purge(process).await;
    });
    assert_stays_erased(&mut node);
}

#[test]
fn reports_a_file_whose_corrupt_header_prevents_the_purge() {
    let mut node = SimNode::new(4);
    run_process(&mut node, async |node, process| {
        publish_to_both_shards(process).await;
        let location = first_set_frame_location(process).await;
        assert!(node.disk.flip_bits(&volume_file_name(location.file_number), location.byte_offset + 16, 1));
        node.erased_shards.lock().push(SET_SHARD.no);
        assert_eq!(erase_and_purge(process).await, Some(location.file_number));
    });
}

#[test]
fn erases_a_shard_that_was_removed_while_the_node_was_down() {
    let mut node = SimNode::new(2);
    run_process(&mut node, async |_, process| publish_to_both_shards(process).await);
    node.erased_shards.lock().push(SET_SHARD.no);
    run_process(&mut node, async |_, process| {
        assert!(process.wait_ready().await && process.host.get(SET_SHARD).is_none());
        erase_and_purge(process).await;
    });
    assert_stays_erased(&mut node);
}
