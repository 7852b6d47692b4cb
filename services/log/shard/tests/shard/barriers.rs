//! Tests that a seal fences a stream's old partition count, even on a leader whose catalog lacks the increase.

use meridian_shard::{KeyPartitioning, PublishRejection, ShardPublishRequest};
use meridian_storage::partition_barrier::{BarrierRowKind, PartitionBarrier};
use meridian_types::{Hlc, Offset, Timestamp};

use crate::node::{STREAM, SimNode, build_publish, partition_in_shard, runtime};

#[test]
fn batches_after_a_seal_wait_for_the_barrier_and_follow_its_clock() {
    let (mut node, partition) = (SimNode::new(33), partition_in_shard(0));
    let batch = |sequence, partitions| ShardPublishRequest {
        partitioning: Some(KeyPartitioning::new(partitions)),
        ..build_publish(partition, sequence, 1, 10)
    };
    for boot in 0..3 {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let shard = process.host.local_shard(STREAM, partition).expect("the local shard should be open");
            if boot == 0 {
                shard.publish(batch(0, 32)).await.unwrap();
            } else if boot == 1 {
                let requests = process.host.barrier_requests();
                let rejected = shard.begin_publish(batch(1, 64)).await.unwrap();
                drop(requests.receive().await);
                assert_eq!(rejected.await.unwrap(), Err(PublishRejection::NotLeader));

                let outdated = shard.begin_publish(batch(1, 32)).await.unwrap();
                let current = shard.begin_publish(batch(1, 64)).await.unwrap();
                let hlc = Hlc::at(Timestamp(1 << 44));
                let request = requests.receive().await.unwrap();
                let barrier = PartitionBarrier { hlc, ..PartitionBarrier::empty(request.partition_count) };
                request.reply.send(barrier).unwrap();
                let rejection =
                    PublishRejection::PartitionsChanged { partition_count: 64, is_next_in_sequence: true };
                assert_eq!(outdated.await.unwrap(), Err(rejection));
                assert!(current.await.unwrap().unwrap().hlc > hlc);
            } else {
                assert_eq!(shard.publish(batch(2, 64)).await.unwrap().base_offset, Offset(2));
            }
            shard.seal_lanes(STREAM, 64).await.unwrap();
            let rows =
                process.index.state_rows(shard.id, &BarrierRowKind::Seal.key(STREAM, 64), None, 1).unwrap();
            assert_eq!(
                PartitionBarrier::from_row(&rows[0]).unwrap().end(partition),
                Offset(1),
                "a seal never moves"
            );
            process
        });
        drop(runtime);
        node.shut_down(process);
    }
}
