//! The commands that begin and complete a region's restore.

use std::fmt;

use meridian_types::{Incarnation, NodeId, Origin, RegionId, listed};

use super::past_incarnation::PastIncarnation;

/// A region restore that has begun, and waits for the region's logs to be sealed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingRestore {
    /// The catalog validates its `past_incarnations` but does not store them, because they predate the seal.
    pub restore: RestoreRegion,
    /// The nodes that were unreachable when an operator began the restore. It waits for all others.
    pub unreachable_nodes: Vec<NodeId>,
}

/// The command that restores a region under a new incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreRegion {
    pub region: RegionId,
    /// Must match the region's current incarnation, so that concurrent requests restore it only once.
    pub expected_incarnation: Incarnation,
    /// The voter set that lost a majority of its members. It is the set of either the region's placement group or one
    /// of the region's shards.
    pub voters_without_quorum: Vec<NodeId>,
    /// Nodes whose disks are lost or abandoned. Their ids and disks are rejected permanently.
    pub lost_nodes: Vec<NodeId>,
    /// The data that survives from ended incarnations of this region and of other regions.
    ///
    /// The restored region accepts no publishes until it has recovered its own surviving data. The nodes that store
    /// this data join the first replica sets. If an incarnation of this region is not listed, its entry from an earlier
    /// restore, if any, is kept.
    pub past_incarnations: Vec<PastIncarnation>,
    /// Whether the new lanes start in a later era than the old ones, instead of at offset 0.
    pub continues_offsets: bool,
}

impl RestoreRegion {
    pub fn ending_origin(&self) -> Origin {
        Origin { region: self.region, incarnation: self.expected_incarnation }
    }
}

impl fmt::Display for RestoreRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { region, expected_incarnation, voters_without_quorum, lost_nodes, .. } = self;
        write!(
            f,
            "region {region} after incarnation {expected_incarnation}; voters: {}; lost: {}",
            listed(voters_without_quorum),
            listed(lost_nodes)
        )
    }
}
