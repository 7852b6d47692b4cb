//! Defines [`Reads`], the state of the read service. Its methods are in the other modules of this crate.

use std::ops::Deref;
use std::sync::Arc;

use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::call_limits::MAX_MESSAGE_BYTES;

use crate::context::NodeContext;
use crate::erased_arc::ErasedArc;
use crate::origin_ends_cache::OriginEndsCache;
use crate::overview_state::OverviewState;
use crate::shard_ages::FrameAgesByShard;
use crate::skipped_history::SkippedHistory;
use crate::unreachable_nodes::UnreachableNodes;

/// Memory for the lanes whose digests are being computed, shared by all calls. It is a little more than one full-size
/// digest pass needs.
const DIGEST_LANE_BUDGET_BYTES: u64 = 32 << 20;
/// The total memory for computing lane digests, including the buffer for reading frames.
pub const DIGEST_MEMORY_BYTES: u64 = DIGEST_LANE_BUDGET_BYTES + MAX_MESSAGE_BYTES as u64;

struct Inner {
    node: NodeContext,
    drops_oldest_when_full: bool,
    digest_budget: Arc<ByteBudget>,
    unreachable_nodes: UnreachableNodes,
    origin_ends: OriginEndsCache,
    shard_ages: FrameAgesByShard,
    skipped_history: SkippedHistory,
    overview_state: OverviewState,
}

/// Reads lanes from any node of this region, or from other regions. Cheap to clone.
#[derive(Clone)]
pub struct Reads(ErasedArc<Inner>);

impl Reads {
    /// Creates the read service. `drops_oldest_when_full` says whether a full disk deletes old events before their
    /// retention ends.
    pub fn new(node: NodeContext, drops_oldest_when_full: bool) -> Self {
        Self(ErasedArc::new(Inner {
            node,
            drops_oldest_when_full,
            digest_budget: ByteBudget::new(DIGEST_LANE_BUDGET_BYTES),
            unreachable_nodes: UnreachableNodes::default(),
            origin_ends: OriginEndsCache::default(),
            shard_ages: FrameAgesByShard::default(),
            skipped_history: SkippedHistory::default(),
            overview_state: OverviewState::default(),
        }))
    }

    pub fn drops_oldest_events(&self) -> bool {
        self.0.drops_oldest_when_full
    }

    pub fn digest_budget(&self) -> &Arc<ByteBudget> {
        &self.0.digest_budget
    }

    pub fn unreachable_nodes(&self) -> &UnreachableNodes {
        &self.0.unreachable_nodes
    }

    pub fn origin_ends(&self) -> &OriginEndsCache {
        &self.0.origin_ends
    }

    pub fn shard_ages(&self) -> &FrameAgesByShard {
        &self.0.shard_ages
    }

    pub(crate) fn skipped_history(&self) -> &SkippedHistory {
        &self.0.skipped_history
    }

    pub fn overview_state(&self) -> &OverviewState {
        &self.0.overview_state
    }
}

impl Deref for Reads {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.0.node
    }
}
