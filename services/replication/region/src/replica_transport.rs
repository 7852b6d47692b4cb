//! Carries a shard's messages and frames to its other replicas.

use std::sync::{Arc, Weak};

use meridian_shard::{PeerTransport, ReplicaMessage};
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use crate::convert::replica_message_to_wire;
use crate::feeds::FollowerFeed;
use crate::region::{Region, RegionInner};

/// Returns the transport that shards use to reach their other replicas.
pub fn replica_transport(region: &Region) -> Arc<dyn PeerTransport> {
    Arc::new(ReplicaMessageSender(Arc::downgrade(&region.0)))
}

/// The reference is weak, because the region owns the shards, which own this sender.
struct ReplicaMessageSender(Weak<RegionInner>);

impl PeerTransport for ReplicaMessageSender {
    fn send(&self, shard: ShardId, target_node: NodeId, message: ReplicaMessage) {
        if let Some(inner) = self.0.upgrade()
            && let Some(payload) = replica_message_to_wire(shard, &message).word
        {
            inner.send(target_node, payload);
        }
    }

    fn start_feeding(&self, shard: ShardId, target_node: NodeId, epoch: LeaderEpoch, last_sent_seq: Seq) {
        let Some(inner) = self.0.upgrade() else { return };
        let Some(host) = inner.shard_host.get() else { return };
        if let (Some(connection), Some(handle)) = (inner.connection(target_node), host.get(shard)) {
            inner.follower_feeds.start(
                target_node,
                FollowerFeed {
                    shard: handle,
                    reader: host.reader(),
                    catalog: inner.cluster.get().map(|cluster| cluster.catalog.clone()),
                    region: host.local_origin().region,
                    connection,
                    epoch,
                    last_sent_seq,
                },
            );
        }
    }

    fn stop_feeding(&self, shard: ShardId) {
        if let Some(inner) = self.0.upgrade() {
            inner.follower_feeds.stop(shard);
        }
    }
}
