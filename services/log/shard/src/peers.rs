//! Defines the transport from a shard's task to the shard's other replicas.

use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use crate::ReplicaMessage;

/// Sends a replica's messages to other replicas. No method blocks, so a message that cannot be sent immediately is
/// dropped. To recover, a follower sends a new probe when its leader is reachable again.
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends one message to another replica of the shard, without waiting.
    fn send(&self, shard: ShardId, to: NodeId, message: ReplicaMessage);

    /// Starts streaming the commit position and the frames that follow seq `after` to node `to`, until `epoch` ends.
    /// Replaces any earlier feed to that node.
    fn start_feeding(&self, shard: ShardId, to: NodeId, epoch: LeaderEpoch, after: Seq);

    /// Stops all feeds of the shard, because this node no longer leads it.
    fn stop_feeding(&self, shard: ShardId);
}

/// The no-op transport of a single-node region.
#[derive(Clone, Copy, Debug)]
pub struct NoopPeerTransport;

impl PeerTransport for NoopPeerTransport {
    fn send(&self, _: ShardId, _: NodeId, _: ReplicaMessage) {}
    fn start_feeding(&self, _: ShardId, _: NodeId, _: LeaderEpoch, _: Seq) {}
    fn stop_feeding(&self, _: ShardId) {}
}
