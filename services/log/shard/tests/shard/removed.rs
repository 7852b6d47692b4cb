//! Tests that a replica removed from the replica set discards its unapplied frames and keeps an intact log.

use std::sync::Arc;
use std::time::Duration;

use crate::node::{STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime};
use meridian_shard::{ReplicaSet, ShardElectionResult, ShardPlacementView, SingleNodePlacement};
use meridian_types::{LeaderEpoch, LogEnd, NodeId, Seq, SetVersion, ShardId};

/// A placement that elects this node as leader of a two-node replica set. The other node never responds, so no frame
/// commits.
struct NoQuorumPlacement(SingleNodePlacement);

impl ShardPlacementView for NoQuorumPlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised_epoch: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        let replica_set = ReplicaSet { version: SetVersion(2), members: vec![self.0.node, NodeId(9)] };
        Some(ShardElectionResult { replica_set, ..self.0.try_self_election(shard, promised_epoch, end)? })
    }
}

#[test]
fn removed_replica_truncates_unapplied_frames_and_restarts_cleanly() {
    let mut node = SimNode::new(31);
    let first_runtime = runtime();
    let process = first_runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        for sequence in 0..2 {
            shard.publish(build_publish(partition_in_shard(0), sequence, 1, 10)).await.expect("an ack");
        }
        process.host.flush_index().await;
        process
    });
    drop(first_runtime);
    node.shut_down(process);

    node.placement = |sole_replica| Arc::new(NoQuorumPlacement(sole_replica));
    let second_runtime = runtime();
    let process = second_runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        let shard = process.host.get(local_shard(0)).expect("the local shard should be open");
        let mut progress_rx = shard.watch_progress();
        let leader_progress =
            progress_rx.wait_for(|shard| shard.leader_epoch.is_some() && shard.appended_seq == Seq(4)).await;
        let promised_epoch = leader_progress.expect("a task").promised_epoch;
        let locate_frame_3 = || process.index.frame_location(local_shard(0), Seq(3)).expect("an index");
        let old_location = locate_frame_3();
        assert!(shard.notify_removed(promised_epoch.next()).await);
        let progress_after_removal =
            progress_rx.wait_for(|shard| shard.leader_epoch.is_none() && shard.appended_seq == Seq(3)).await;
        assert_eq!(progress_after_removal.expect("a task").applied_seq, Seq(3));
        let wait_for_rewrite = async {
            while locate_frame_3() == old_location {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), wait_for_rewrite)
            .await
            .expect("the last frame should be rewritten");
        process
    });
    drop(second_runtime);
    node.shut_down(process);

    node.placement = |sole_replica| Arc::new(sole_replica);
    let third_runtime = runtime();
    let process = third_runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await && process.recovery.damage.is_empty());
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        let retry_ack = shard.publish(build_publish(partition_in_shard(0), 1, 1, 10)).await.expect("an ack");
        let next_ack = shard.publish(build_publish(partition_in_shard(0), 2, 1, 10)).await.expect("an ack");
        assert_eq!((retry_ack.is_duplicate, retry_ack.seq, next_ack.is_duplicate), (true, Seq(3), false));
        process
    });
    drop(third_runtime);
    node.shut_down(process);
}
