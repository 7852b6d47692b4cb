//! Tests a lane's restore and its jump to the next era, across restarts.

use std::sync::Arc;

use meridian_shard::{
    BatchPosition, LaneEra, LaneRetention, PublishError, PublishRejection, ShardElectionResult,
    ShardPlacementView, ShardPublishRequest, SingleNodePlacement,
};
use meridian_types::{Hlc, Lane, LeaderEpoch, LogEnd, Offset, ShardId, Timestamp};

use crate::node::{STREAM, SimNode, build_publish, partition_in_shard, runtime};

struct RestoredPlacement(SingleNodePlacement, LaneEra);

impl ShardPlacementView for RestoredPlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        self.0.try_self_election(shard, promised, end)
    }

    fn era(&self, _: Lane) -> LaneEra {
        self.1
    }
}

#[test]
fn restored_lane_continues_in_the_next_era() {
    let (mut node, partition) = (SimNode::new(34), partition_in_shard(0));
    let batch = |sequence| build_publish(partition, sequence, 1, 10);
    let new_offset = Offset(51).advanced_to_era(1);
    for boot in 0..4 {
        match boot {
            0 => {
                node.placement =
                    |sole| Arc::new(RestoredPlacement(sole, LaneEra { number: 1, is_restoring: true }))
            }
            1 => node.placement = |sole| Arc::new(sole),
            _ => {
                node.placement =
                    |sole| Arc::new(RestoredPlacement(sole, LaneEra { number: 1, is_restoring: false }))
            }
        }
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let shard = process.host.local_shard(STREAM, partition).expect("the local shard should be open");
            let result = shard.publish(batch(7)).await;
            if boot == 0 {
                assert_eq!(result, Err(PublishError::Rejected(PublishRejection::StreamRestoring)));
                let position = Some(BatchPosition {
                    previous_end: Offset::ZERO,
                    offset: Offset(50),
                    original_hlc: Some(Hlc(9)),
                });
                shard.publish(ShardPublishRequest { position, ..batch(7) }).await.unwrap();
            } else if boot == 1 {
                assert_eq!(
                    result,
                    Err(PublishError::Rejected(PublishRejection::NotLeader)),
                    "a stale catalog"
                );
            } else {
                let (retry, new) = (result.unwrap(), shard.publish(batch(8)).await.unwrap());
                assert_eq!(
                    (retry.is_duplicate, retry.base_offset, new.base_offset),
                    (true, Offset(50), new_offset)
                );
                shard.watch_progress().wait_for(|progress| progress.applied_seq >= new.seq).await.unwrap();
                let (reader, lane) = (process.host.reader(), new.lane);
                assert_eq!(reader.header_at_offset(lane, Offset(50)).unwrap().unwrap().event_hlc(), Hlc(9));
                let in_hole = reader.lane_frames(lane, Offset(60), 1).unwrap();
                assert_eq!(in_hole.frames[0].header.previous_end(), Offset(51));
                let restored = reader.lane_frames(lane, Offset(50), 1).unwrap();
                assert!(meridian_batch::is_restored_batch(&restored.frames[0].payload));
                assert!(!meridian_batch::is_restored_batch(&in_hole.frames[0].payload));
                if boot == 2 {
                    assert_eq!(reader.cached_lane_frames(shard.id, lane, Offset(60), 1), Some(in_hole));
                }
                assert_eq!(reader.lane_end_at(lane, retry.seq, new_offset.plus(1)).unwrap(), Offset(51));
                assert_eq!(reader.seq_before_offset(lane, new_offset).unwrap(), Some(retry.seq));
            }
            process
        });
        drop(runtime);
        node.shut_down(process);
    }
}

#[test]
fn fence_stops_publishes_and_retention_under_a_stale_catalog() {
    let (mut node, partition, runtime) = (SimNode::new(35), partition_in_shard(0), runtime());
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let (shard, reader) = (process.host.local_shard(STREAM, partition).unwrap(), process.host.reader());
        let lane = shard.publish(build_publish(partition, 0, 1, 10)).await.unwrap().lane;
        shard.publish(build_publish(partition, 1, 1, 10)).await.unwrap();
        shard.fence_era(STREAM, 1).await.unwrap();
        let appended = shard.appended_seq().await.unwrap();
        shard.watch_progress().wait_for(|progress| progress.applied_seq >= appended).await.unwrap();
        assert!(reader.has_era_fence(shard.id, STREAM, 1));
        let result = shard.publish(build_publish(partition, 2, 1, 10)).await;
        assert_eq!(result, Err(PublishError::Rejected(PublishRejection::NotLeader)));

        let state = reader.lane_state(lane).unwrap().unwrap();
        for (restored_at, start) in [(None, 0), (Some(Timestamp(0)), 1)] {
            let retention = LaneRetention { max_retained_bytes: Some(1), restored_at, ..Default::default() };
            assert_eq!(
                retention.retained_start_offset(&reader, lane, &state, Timestamp(1)).unwrap(),
                Offset(start)
            );
        }
        process
    });
    drop(runtime);
    node.shut_down(process);
}
