//! Defines [`ReadRouter`], which sends each read to a node that stores the data. Its read methods are in the other
//! modules of this crate.

use std::ops::Deref;
use std::sync::Arc;

use meridian_shard::LogReader;
use meridian_storage::index::BarrierCounts;
use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::call_limits::MAX_MESSAGE_BYTES;
use meridian_types::{Lane, NodeId, Offset};

use crate::bucket::access::TierAccess;
use crate::compaction_holds::CompactionHolds;
use crate::compaction_progress::PeerPurges;
use crate::context::NodeContext;
use crate::erased_arc::ErasedArc;
use crate::lane_read::LaneBatch;
use crate::origin_ends_cache::OriginEndsCache;
use crate::overview_state::OverviewState;
use crate::shard_ages::FrameAgesByShard;
use crate::skipped_history::NeverMirroredOffsetsCache;
use crate::unreachable_nodes::UnreachableNodes;

/// Memory limit for the per-lane state of digest computations, shared by all calls. It is slightly more than one digest
/// pass of the maximum size needs.
const DIGEST_STATE_MEMORY_LIMIT_BYTES: u64 = 32 << 20;
/// The total memory for computing lane digests, including the buffer for reading frames.
pub const TOTAL_DIGEST_MEMORY_BYTES: u64 = DIGEST_STATE_MEMORY_LIMIT_BYTES + MAX_MESSAGE_BYTES as u64;

struct Inner {
    log_reader: LogReader,
    node: NodeContext,
    drops_oldest_events_when_full: bool,
    tier: Option<TierAccess>,
    digest_memory_budget: Arc<ByteBudget>,
    unreachable_nodes: UnreachableNodes,
    origin_ends_cache: OriginEndsCache,
    frame_ages_by_shard: FrameAgesByShard,
    never_mirrored_offsets_cache: NeverMirroredOffsetsCache,
    overview_state: OverviewState,
    compaction_holds: CompactionHolds,
    peer_purges: PeerPurges,
}

/// Reads lanes from any node of this region, or from other regions. Cheap to clone.
#[derive(Clone)]
pub struct ReadRouter(ErasedArc<Inner>);

impl ReadRouter {
    /// Creates the read service. `drops_oldest_events_when_full` says whether a full disk deletes old events before their
    /// retention ends.
    pub fn new(node: NodeContext, drops_oldest_events_when_full: bool, tier: Option<TierAccess>) -> Self {
        Self(ErasedArc::new(Inner {
            log_reader: node.shard_host().reader(),
            node,
            drops_oldest_events_when_full,
            tier,
            digest_memory_budget: ByteBudget::new(DIGEST_STATE_MEMORY_LIMIT_BYTES),
            unreachable_nodes: UnreachableNodes::default(),
            origin_ends_cache: OriginEndsCache::default(),
            frame_ages_by_shard: FrameAgesByShard::default(),
            never_mirrored_offsets_cache: NeverMirroredOffsetsCache::default(),
            overview_state: OverviewState::default(),
            compaction_holds: CompactionHolds::default(),
            peer_purges: PeerPurges::new(None),
        }))
    }

    pub fn drops_oldest_events_when_full(&self) -> bool {
        self.0.drops_oldest_events_when_full
    }

    /// Returns `None` if this node has no bucket.
    pub fn tier(&self) -> Option<&TierAccess> {
        self.0.tier.as_ref()
    }

    pub fn digest_memory_budget(&self) -> &Arc<ByteBudget> {
        &self.0.digest_memory_budget
    }

    pub fn unreachable_nodes(&self) -> &UnreachableNodes {
        &self.0.unreachable_nodes
    }

    pub fn barrier_counts(&self) -> &BarrierCounts {
        self.0.log_reader.barrier_counts()
    }

    pub fn origin_ends_cache(&self) -> &OriginEndsCache {
        &self.0.origin_ends_cache
    }

    pub fn frame_ages_by_shard(&self) -> &FrameAgesByShard {
        &self.0.frame_ages_by_shard
    }

    pub(crate) fn never_mirrored_offsets_cache(&self) -> &NeverMirroredOffsetsCache {
        &self.0.never_mirrored_offsets_cache
    }

    pub fn compaction_holds(&self) -> &CompactionHolds {
        &self.0.compaction_holds
    }

    pub fn peer_purges(&self) -> &PeerPurges {
        &self.0.peer_purges
    }

    /// Returns the offset before which log compaction may have removed events of a lane.
    pub fn compacted_before(&self, lane: Lane) -> Offset {
        let catalog = self.catalog().state();
        catalog
            .compaction_horizon(lane.stream)
            .map_or(Offset::ZERO, |horizon| horizon.compact_before.next(lane.origin, lane.partition))
    }

    /// Counts batches that were read from `source`, if that node is in another zone of this region.
    pub(crate) fn count_cross_zone_read(&self, source: NodeId, batches: &[LaneBatch]) {
        let placement = self.region().placement();
        let zones = placement.zones().of(self.local_node().node).zip(placement.zones().of(source));
        if zones.is_some_and(|(local, remote)| local != remote) {
            self.metrics()
                .cross_zone_read_bytes
                .inc_by(batches.iter().map(|batch| batch.batch.len() as u64).sum());
        }
    }

    pub fn overview_state(&self) -> &OverviewState {
        &self.0.overview_state
    }
}

impl Deref for ReadRouter {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.0.node
    }
}
