//! The commands that remove a region, the stored progress of a removal, and their protobuf forms.

use std::collections::BTreeMap;

use meridian_types::{RegionId, Seq, ShardId};
use meridian_wire::v1;
use meridian_wire::v1::catalog_remove_region::Step;

use super::error::{CatalogError, malformed_error};
use super::fields::to_u16;

/// The progress of a region's removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Removal {
    /// Whether the region writes nothing any more. The removal can then no longer be cancelled.
    pub is_closed: bool,
    /// The catalog revision of the latest step. A node that has applied it obeys that step.
    pub revision: u64,
    /// Whether a cancellation returns the region to the state `Joining`, instead of `Active`.
    pub was_joining: bool,
    /// Whether the region was removed without waiting until the other regions had its events.
    pub is_forced: bool,
    /// Whether the removal may lose older events that only the region retains.
    pub discards_history: bool,
}

/// A step of a region's removal. `Close` and `Finish` have no effect unless `revision` is that of the region's
/// [`Removal`], so several nodes can propose them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemovalStep {
    /// Starts draining the region. A witness, or a region that never started, is removed at once.
    Begin {
        /// Whether to go ahead even if the region retains events that no other region does.
        discard_history: bool,
    },
    Cancel,
    /// Stops all writes in a draining region.
    Close {
        revision: u64,
    },
    /// Removes a closed region whose frames the other regions have.
    Finish {
        revision: u64,
    },
    /// Removes the region at once.
    Force {
        /// The last seq that survives of each shard that a restored region is waiting to recover.
        surviving_seqs: BTreeMap<ShardId, Seq>,
    },
}

impl From<Removal> for v1::CatalogRemoval {
    fn from(Removal { is_closed, revision, was_joining, is_forced, discards_history }: Removal) -> Self {
        Self { closed: is_closed, revision, was_joining, forced: is_forced, discards_history }
    }
}

impl From<v1::CatalogRemoval> for Removal {
    fn from(wire: v1::CatalogRemoval) -> Self {
        let v1::CatalogRemoval { closed, revision, was_joining, forced, discards_history } = wire;
        Self { is_closed: closed, revision, was_joining, is_forced: forced, discards_history }
    }
}

pub(super) fn removal_to_wire(region: RegionId, step: &RemovalStep) -> v1::CatalogRemoveRegion {
    let step = match step {
        RemovalStep::Begin { discard_history } => Step::Begin(*discard_history),
        RemovalStep::Cancel => Step::Cancel(true),
        RemovalStep::Close { revision } => Step::Close(*revision),
        RemovalStep::Finish { revision } => Step::Finish(*revision),
        RemovalStep::Force { surviving_seqs } => Step::Force(v1::CatalogForceRemoval {
            shards: surviving_seqs.keys().map(|shard| (*shard).into()).collect(),
            surviving_seqs: surviving_seqs.values().map(|seq| seq.0).collect(),
        }),
    };
    v1::CatalogRemoveRegion { region: region.0.into(), step: Some(step) }
}

pub(super) fn removal_from_wire(
    wire: v1::CatalogRemoveRegion,
) -> Result<(RegionId, RemovalStep), CatalogError> {
    let step = match wire.step.ok_or_else(|| malformed_error("the command contains no change"))? {
        Step::Begin(discard_history) => RemovalStep::Begin { discard_history },
        Step::Cancel(_) => RemovalStep::Cancel,
        Step::Close(revision) => RemovalStep::Close { revision },
        Step::Finish(revision) => RemovalStep::Finish { revision },
        Step::Force(force) => {
            let mut surviving_seqs = BTreeMap::new();
            for (shard, seq) in force.shards.iter().zip(force.surviving_seqs) {
                let shard = ShardId::try_from(shard).map_err(|error| malformed_error(error.to_string()))?;
                surviving_seqs.insert(shard, Seq(seq));
            }
            RemovalStep::Force { surviving_seqs }
        }
    };
    Ok((RegionId(to_u16("region", wire.region)?), step))
}
