//! Tests that a replica removed from the replica set discards its unapplied frames and keeps an intact log.

use std::sync::Arc;
use std::time::Duration;

use crate::node::{Machine, STREAM, home, partition_in, publish, runtime};
use meridian_shard::{Election, Placement, ReplicaSet, SoleReplica};
use meridian_types::{LeaderEpoch, LogEnd, NodeId, Seq, SetVersion, ShardId};

/// Elects this node in a set of two whose other member never responds, so that nothing commits.
struct Deserted(SoleReplica);

impl Placement for Deserted {
    fn begin(&self, shard: ShardId, promised: LeaderEpoch, end: LogEnd) -> Option<Election> {
        let set = ReplicaSet { version: SetVersion(2), members: vec![self.0.node, NodeId(9)] };
        Some(Election { set, ..self.0.begin(shard, promised, end)? })
    }
}

#[test]
fn it_truncates_what_it_did_not_apply_and_keeps_the_rest_in_reach_of_a_start() {
    let mut machine = Machine::new(31);
    let one = runtime();
    let process = one.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.settled().await);
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        for number in 0..2 {
            shard.publish(publish(partition_in(0), number, 1, 10)).await.expect("an ack");
        }
        process.host.flush_index().await;
        process
    });
    drop(one);
    machine.end(process);

    machine.placement = |alone| Arc::new(Deserted(alone));
    let two = runtime();
    let process = two.block_on(async {
        let process = machine.start().expect("the disk should work");
        let shard = process.host.get(home(0)).expect("the local shard should be open");
        let mut watch = shard.watch();
        let begun = watch.wait_for(|shard| shard.leads.is_some() && shard.appended == Seq(4)).await;
        let promised = begun.expect("a task").promised;
        let place = || process.index.place(home(0), Seq(3)).expect("an index");
        let before = place();
        assert!(shard.removed(promised.next()).await);
        let left = watch.wait_for(|shard| shard.leads.is_none() && shard.appended == Seq(3)).await;
        assert_eq!(left.expect("a task").applied, Seq(3));
        let stored_again = async {
            while place() == before {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), stored_again).await.expect("the last frame should be rewritten");
        process
    });
    drop(two);
    machine.end(process);

    machine.placement = |alone| Arc::new(alone);
    let three = runtime();
    let process = three.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.settled().await && process.recovered.damage.is_empty());
        let shard = process.host.home_shard(STREAM, partition_in(0)).expect("the local shard should be open");
        let again = shard.publish(publish(partition_in(0), 1, 1, 10)).await.expect("an ack");
        let next = shard.publish(publish(partition_in(0), 2, 1, 10)).await.expect("an ack");
        assert_eq!((again.duplicate, again.seq, next.duplicate), (true, Seq(3), false));
        process
    });
    drop(three);
    machine.end(process);
}
