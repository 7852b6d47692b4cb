//! The state of the read service. Its methods are in the files of their subjects.

use std::ops::Deref;
use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::call_limits::MESSAGE_BYTES;

use crate::context::NodeContext;
use crate::erased_arc::ErasedArc;
use crate::origin_ends_cache::OriginEndsCache;
use crate::shard_ages::ShardAges;
use crate::silent_nodes::SilentNodes;
use crate::world_notes::WorldNotes;

/// Memory for lanes that are being digested, over all calls: a little more than one full pass.
const DIGEST_LANE_BYTES: u64 = 32 << 20;
/// Total memory for digests, including the read buffer.
pub const DIGEST_BYTES: u64 = DIGEST_LANE_BYTES + MESSAGE_BYTES as u64;

struct Inner {
    node: NodeContext,
    drops_oldest: bool,
    digest_budget: Arc<ByteBudget>,
    silent_nodes: SilentNodes,
    origin_ends: OriginEndsCache,
    shard_ages: ShardAges,
    world_notes: WorldNotes,
}

/// Reads lanes from any node of this region, or from other regions. Cheap to clone.
#[derive(Clone)]
pub struct Reads(ErasedArc<Inner>);

impl Reads {
    /// `drops_oldest`: a full disk deletes old events before their retention ends.
    pub fn new(node: NodeContext, drops_oldest: bool) -> Self {
        Self(ErasedArc::new(Inner {
            node,
            drops_oldest,
            digest_budget: ByteBudget::new(DIGEST_LANE_BYTES),
            silent_nodes: SilentNodes::default(),
            origin_ends: OriginEndsCache::default(),
            shard_ages: ShardAges::default(),
            world_notes: WorldNotes::default(),
        }))
    }

    pub fn drops_oldest(&self) -> bool {
        self.0.drops_oldest
    }

    pub fn digest_budget(&self) -> &Arc<ByteBudget> {
        &self.0.digest_budget
    }

    pub fn silent_nodes(&self) -> &SilentNodes {
        &self.0.silent_nodes
    }

    pub fn origin_ends(&self) -> &OriginEndsCache {
        &self.0.origin_ends
    }

    pub fn shard_ages(&self) -> &ShardAges {
        &self.0.shard_ages
    }

    pub fn world_notes(&self) -> &WorldNotes {
        &self.0.world_notes
    }
}

impl Deref for Reads {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.0.node
    }
}
