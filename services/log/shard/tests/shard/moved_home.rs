//! Tests that a new home detects retries although its node does not store the old home's lane.

use std::sync::Arc;

use meridian_shard::{
    LaneProducerState, PublishRejection, ShardElectionResult, ShardPlacementView, SingleNodePlacement,
};
use meridian_storage::index::{ProducerState, RecentProducerBatch};
use meridian_types::home::{Move, StreamHome};
use meridian_types::{
    Cursor, Hlc, LeaderEpoch, LogEnd, Offset, Origin, RegionId, Seq, ShardId, StreamId, Timestamp,
};

use crate::node::{STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime};

const OLD_HOME: Origin = Origin::first(RegionId(9));

/// A placement in which each stream's home moved to this region after one event.
struct MovedHomePlacement(SingleNodePlacement);

impl ShardPlacementView for MovedHomePlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        self.0.try_self_election(shard, promised, end)
    }

    fn home(&self, stream: StreamId) -> Option<Arc<StreamHome>> {
        let (mut home, mut cut) = (StreamHome::new(OLD_HOME, false), Cursor::start(stream));
        cut.set(OLD_HOME, partition_in_shard(0), Offset(1));
        home.begin_move(Move { to: local_shard(0).origin.region, is_forced: false });
        home.finish_move(local_shard(0).origin, &cut, Timestamp(1));
        Some(Arc::new(home))
    }
}

#[test]
fn batches_wait_in_order_for_the_state_of_their_producer() {
    let (mut node, runtime) = (SimNode::new(32), runtime());
    node.placement = |sole_replica| Arc::new(MovedHomePlacement(sole_replica));
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        let batch = |sequence| build_publish(partition_in_shard(0), sequence, 1, 10);
        let lookups = process.host.producer_lookups();

        let rejected = shard.begin_publish(batch(0)).await.unwrap();
        drop(lookups.receive().await);
        assert!(matches!(rejected.await.unwrap(), Err(PublishRejection::NotLeader)));

        let retry = shard.begin_publish(batch(0)).await.unwrap();
        let next = shard.begin_publish(batch(1)).await.unwrap();
        let lookup = lookups.receive().await.unwrap();
        assert_eq!((lookup.lane.origin, lookup.cut), (OLD_HOME, Offset(1)));
        let original = RecentProducerBatch {
            first_sequence: 0,
            last_sequence: 0,
            base_offset: Offset::ZERO,
            seq: Seq(2),
            hlc: Hlc(1),
        };
        let state = Some(ProducerState { epoch: batch(0).producer.unwrap().epoch, batches: vec![original] });
        lookup.reply.send(LaneProducerState { origin: OLD_HOME, state, is_complete: true }).unwrap();
        let (retry, next) = (retry.await.unwrap().unwrap(), next.await.unwrap().unwrap());
        assert_eq!((retry.lane.origin, retry.is_duplicate), (OLD_HOME, true));
        assert_eq!((next.base_offset, next.is_duplicate), (Offset::ZERO, false));
        process
    });
    drop(runtime);
    node.shut_down(process);
}
