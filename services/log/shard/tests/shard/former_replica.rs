//! Tests that a replica that has moved away leaves the disk, keeps its promise, and can join its replica set again.

use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{LogPoint, ReplicaMessage, ReplicaSet, ShardElectionResult, ShardPlacementView};
use meridian_storage::index::{Index, MemoryKeyValueStore};
use meridian_storage::volume::prepare_rewinds;
use meridian_storage::{Disk, Frame, PowerLossMode, SimDisk};
use meridian_types::{Boot, LeaderEpoch, LogEnd, NodeId, Seq, SetVersion, ShardId, Timestamp};

use crate::cleaner::clean_until;
use crate::node::{NodeProcess, SimNode, build_publish, local_shard, partition_in_shard, runtime};

const LEADER: NodeId = NodeId(9);
const EPOCH: LeaderEpoch = LeaderEpoch(1);

struct FollowerPlacement;

impl ShardPlacementView for FollowerPlacement {
    fn try_self_election(&self, _: ShardId, _: LeaderEpoch, _: LogEnd) -> Option<ShardElectionResult> {
        None
    }
}

pub fn follower_node(seed: u64) -> SimNode {
    SimNode { placement: |_| Arc::new(FollowerPlacement), ..SimNode::new(seed) }
}

/// Runs `test` in a new process, which stops without an index flush.
pub fn run_process<T>(node: &mut SimNode, test: impl AsyncFnOnce(&NodeProcess) -> T) -> T {
    prepare_rewinds(&node.disk, &Index::open(node.kv.clone()).unwrap(), Timestamp(1)).unwrap();
    let (process, result) = runtime().block_on(async {
        let process = node.start().expect("the disk should work");
        let result = tokio::time::timeout(Duration::from_secs(40), test(&process)).await;
        (process, result.expect("the test should not hang"))
    });
    node.shut_down(process);
    result
}

/// Returns the applied frames of shard 0.
pub fn applied_log(process: &NodeProcess) -> Vec<Frame> {
    let mut log = Vec::<Frame>::new();
    loop {
        // A read ends with its span of a volume file.
        let next = log.last().map_or(Seq(1), |last| last.header.last_seq().next());
        let page = process.host.reader().read_applied_frames(local_shard(0), next, usize::MAX).unwrap();
        if page.is_empty() {
            return log;
        }
        log.extend(page);
    }
}

/// Sends a leader's log to the empty replica of shard 0.
pub async fn follow(process: &NodeProcess, log: &[Frame]) {
    let (shard, last) = (process.host.get(local_shard(0)).unwrap(), log.last().unwrap().header);
    let (epoch, end) = (LeaderEpoch(last.log_epoch.0), last.last_seq());
    let replica_set = ReplicaSet { version: SetVersion(2), members: vec![NodeId(1), LEADER] };
    shard
        .notify_elected(ShardElectionResult {
            epoch,
            leader: LEADER,
            leader_boot_count: Boot(1),
            replica_set,
        })
        .await;
    shard.watch_progress().wait_for(|progress| progress.followed_leader.is_some()).await.unwrap();
    // The harness drops the follower's probe, so answer the first two probes of its first boots.
    for probe_attempt in (0..4_u32).flat_map(|boot| [(boot << 16) + 1, (boot << 16) + 2]) {
        let answer = ReplicaMessage::LogMatch {
            epoch,
            probe_attempt,
            last_common_point: LogPoint::START,
            leader_end_seq: Some(end),
        };
        shard.deliver_peer_message(LEADER, answer).await;
    }
    shard
        .deliver_peer_message(
            LEADER,
            ReplicaMessage::Frames { epoch, frames: log.to_vec(), committed_seq: end },
        )
        .await;
    shard.watch_progress().wait_for(|progress| progress.applied_seq == end).await.unwrap();
    process.host.flush_index().await;
}

pub fn is_on_disk(disk: &SimDisk, bytes: &[u8]) -> bool {
    let mut files = disk.list().unwrap().into_iter().filter_map(|name| disk.contents(&name));
    files.any(|file| file.windows(bytes.len()).any(|window| window == bytes))
}

/// Returns `None` if the disk crashes first, even outside the volume writer.
pub async fn unless_crashed<T>(disk: &SimDisk, future: impl Future<Output = T>) -> Option<T> {
    let crash = async {
        while !disk.has_crashed() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        output = future => Some(output),
        () = crash => None,
    }
}

/// Returns a log that fills more than one volume file, and its last seq.
fn leader_log() -> (Vec<Frame>, Seq) {
    run_process(&mut SimNode::new(0), async |process| {
        assert!(process.wait_ready().await);
        let (shard, mut end) = (process.host.get(local_shard(0)).unwrap(), Seq::ZERO);
        for sequence in 0..20 {
            end = shard.publish(build_publish(partition_in_shard(0), sequence, 1, 4_000)).await.unwrap().seq;
        }
        shard.watch_progress().wait_for(|progress| progress.applied_seq >= end).await.unwrap();
        (applied_log(process), end)
    })
}

fn assert_restarts_with(node: &mut SimNode, log: &[Frame]) {
    for is_index_lost in [false, true] {
        if is_index_lost {
            node.kv = Arc::new(MemoryKeyValueStore::new());
        }
        run_process(node, async |process| {
            let progress = process.host.get(local_shard(0)).unwrap().progress();
            assert_eq!(
                (progress.appended_seq.0, progress.promised_epoch, progress.is_in_doubt),
                (log.len() as u64, EPOCH, false)
            );
            assert!(log.starts_with(&applied_log(process)));
        });
    }
}

#[test]
fn former_replica_leaves_the_disk() {
    let (mut node, (log, end)) = (follower_node(1), leader_log());
    let (disk, shard) = (node.disk.clone(), local_shard(0));
    run_process(&mut node, async |process| {
        follow(process, &log).await;
        assert_eq!(
            process.host.reader().last_events_header(shard).unwrap(),
            log.last().map(|last| last.header)
        );
        assert!(!process.host.delete_former_replica(shard, LeaderEpoch(0), end).await, "it has joined again");
        assert!(!process.host.delete_former_replica(shard, EPOCH, end.prev()).await, "it has more frames");
        assert!(applied_log(process) == log && is_on_disk(&disk, b"........"));
        assert!(process.host.delete_former_replica(shard, EPOCH, end).await);
        assert!(process.index.all_lanes().unwrap().is_empty());
        clean_until(process, Arc::new(|_| None), |process| process.index.dead_bytes_by_file().is_empty())
            .await;
        process.writer.erase_recycled_data().unwrap();
    });
    assert!(!is_on_disk(&disk, b"........"));
    assert_restarts_with(&mut node, &[]);
}

#[test]
fn deleted_replica_joins_again_without_its_old_frames() {
    let (mut node, (log, end)) = (follower_node(2), leader_log());
    run_process(&mut node, async |process| {
        follow(process, &log).await;
        assert!(process.host.delete_former_replica(local_shard(0), EPOCH, end).await);
        follow(process, &log[..7]).await;
        assert!(applied_log(process) == log[..7]);
    });
    assert_restarts_with(&mut node, &log[..7]);
}

#[test]
fn crash_during_a_deletion_leaves_the_whole_log_or_none() {
    let (log, end) = leader_log();
    for operation in 1.. {
        let mut node = follower_node(operation);
        let disk = node.disk.clone();
        let is_finished = run_process(&mut node, async |process| {
            follow(process, &log).await;
            disk.crash_at_operation(disk.op_count() + operation);
            unless_crashed(&disk, process.host.delete_former_replica(local_shard(0), EPOCH, end))
                .await
                .is_some()
        });
        disk.lose_power(PowerLossMode::KeepRandom);
        let kept = run_process(&mut node, async |process| {
            let kept = applied_log(process);
            assert!(kept.is_empty() || (kept == log && !is_finished), "operation {operation}");
            if kept.is_empty() {
                follow(process, &log[..7]).await;
            }
            applied_log(process)
        });
        assert_restarts_with(&mut node, &kept);
        if is_finished {
            return;
        }
    }
}
