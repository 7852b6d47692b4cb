//! Tests that a replica removed from the replica set discards its unapplied frames and keeps an intact log.

use std::sync::Arc;
use std::time::Duration;

use crate::node::{Machine, STREAM, local_shard, partition_in, publish, runtime};
use meridian_shard::{Election, Placement, ReplicaSet, SoleReplica};
use meridian_types::{LeaderEpoch, LogEnd, NodeId, Seq, SetVersion, ShardId};

/// Elects this node in a set of two whose other member never responds, so that nothing commits.
struct NoQuorumPlacement(SoleReplica);

impl Placement for NoQuorumPlacement {
    fn start_election(&self, shard: ShardId, promised: LeaderEpoch, end: LogEnd) -> Option<Election> {
        let set = ReplicaSet { version: SetVersion(2), members: vec![self.0.node, NodeId(9)] };
        Some(Election { set, ..self.0.start_election(shard, promised, end)? })
    }
}

#[test]
fn removed_replica_truncates_unapplied_frames_and_restarts_cleanly() {
    let mut machine = Machine::new(31);
    let first_runtime = runtime();
    let process = first_runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        for sequence in 0..2 {
            shard.publish(publish(partition_in(0), sequence, 1, 10)).await.expect("an ack");
        }
        process.host.flush_index().await;
        process
    });
    drop(first_runtime);
    machine.shut_down(process);

    machine.placement = |sole_replica| Arc::new(NoQuorumPlacement(sole_replica));
    let second_runtime = runtime();
    let process = second_runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        let shard = process.host.get(local_shard(0)).expect("the local shard should be open");
        let mut watch = shard.watch();
        let leading = watch.wait_for(|shard| shard.leader_epoch.is_some() && shard.appended == Seq(4)).await;
        let promised = leading.expect("a task").promised;
        let place = || process.index.location(local_shard(0), Seq(3)).expect("an index");
        let old_place = place();
        assert!(shard.notify_removed(promised.next()).await);
        let after_removal =
            watch.wait_for(|shard| shard.leader_epoch.is_none() && shard.appended == Seq(3)).await;
        assert_eq!(after_removal.expect("a task").applied, Seq(3));
        let rewritten = async {
            while place() == old_place {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), rewritten)
            .await
            .expect("the last frame should be rewritten");
        process
    });
    drop(second_runtime);
    machine.shut_down(process);

    machine.placement = |sole_replica| Arc::new(sole_replica);
    let third_runtime = runtime();
    let process = third_runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.wait_ready().await && process.recovered.damage.is_empty());
        let shard =
            process.host.local_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        let retried = shard.publish(publish(partition_in(0), 1, 1, 10)).await.expect("an ack");
        let next = shard.publish(publish(partition_in(0), 2, 1, 10)).await.expect("an ack");
        assert_eq!((retried.duplicate, retried.seq, next.duplicate), (true, Seq(3), false));
        process
    });
    drop(third_runtime);
    machine.shut_down(process);
}
