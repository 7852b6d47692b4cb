//! Defines the transport from a shard's task to the shard's other replicas.

use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use crate::Message;

/// Sends a replica's messages to other replicas. No method blocks: a message that cannot be sent now is lost, and the
/// follower probes again once it reaches its leader.
pub trait Peers: Send + Sync + 'static {
    /// Sends one message to another replica of the shard, without waiting.
    fn send(&self, shard: ShardId, to: NodeId, message: Message);

    /// Streams the committed mark and the frames after `after` to a node, until `epoch` ends. Replaces any earlier feed
    /// to that node.
    fn start_feeding(&self, shard: ShardId, to: NodeId, epoch: LeaderEpoch, after: Seq);

    /// Stops all feeds of the shard, because this node no longer leads it.
    fn stop_feeding(&self, shard: ShardId);
}

/// The no-op transport of a single-node region.
#[derive(Clone, Copy, Debug)]
pub struct NoPeers;

impl Peers for NoPeers {
    fn send(&self, _: ShardId, _: NodeId, _: Message) {}
    fn start_feeding(&self, _: ShardId, _: NodeId, _: LeaderEpoch, _: Seq) {}
    fn stop_feeding(&self, _: ShardId) {}
}
