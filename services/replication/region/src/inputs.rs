//! What a region's agent is told, and what it asks of the catalog.

use std::collections::BTreeMap;

use meridian_metadata::driver::{FenceAnswer, Heartbeat};
use meridian_types::{Boot, NodeId, Seq, ShardId};

/// What the agent is told.
#[derive(Debug)]
pub(crate) enum Event {
    Heard(Heartbeat),
    Fenced {
        node: NodeId,
        boot: Boot,
        answers: Vec<FenceAnswer>,
    },
    Suspect(NodeId),
    /// A proposal was ordered, or not.
    Proposed(bool),
}

/// What the catalog says of a region's shards, as it is known now.
pub trait Shards: Send + Sync + 'static {
    /// Those that the region shall have.
    fn wanted(&self) -> Vec<ShardId>;

    /// The same shard of earlier incarnations, and how much of each the region must hold again before this one takes publishes:
    /// a retry of what was acknowledged then is to be found.
    fn held_before(&self, shard: ShardId) -> Vec<(ShardId, Seq)>;

    /// How many changes of the catalog this node has applied.
    fn revision(&self) -> u64;

    /// Who of this region held something of a past shard when it was restored, and how far.
    fn holders(&self) -> BTreeMap<ShardId, BTreeMap<NodeId, Seq>>;
}
