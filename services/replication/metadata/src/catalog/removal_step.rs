//! The commands that remove a region, the stored progress of a removal, and their protobuf forms.

use std::collections::BTreeMap;

use meridian_types::{RegionId, Seq, ShardId};
use meridian_wire::v1;
use meridian_wire::v1::catalog_remove_region::Step;

use super::error::{CatalogError, malformed_error};
use super::fields::field_to_u16;

/// The progress of a region's removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionRemoval {
    /// Whether the region has stopped all writes. The removal can then no longer be cancelled.
    pub has_stopped_writes: bool,
    /// The catalog revision of the removal's latest step. A node that has applied this revision enforces that step.
    pub last_step_revision: u64,
    /// Whether a cancellation returns the region to the state `Joining`, instead of `Active`.
    pub was_joining: bool,
    /// Whether the removal need not wait until the other regions have the region's events.
    pub is_forced: bool,
    /// Whether the removal may lose older events that only the region retains.
    pub discards_history: bool,
}

/// A step of a region's removal. `StopWrites` and `Finish` have no effect unless `expected_revision` matches the last
/// step of the region's [`RegionRemoval`], so several nodes can safely propose them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegionRemovalStep {
    /// Starts draining the region. A witness, or a region that never started, is removed at once.
    Begin {
        /// Whether to go ahead even if the region retains events that no other region does.
        discard_history: bool,
    },
    /// Starts draining a running region before `Force`, whatever depends on the region.
    BeginForced,
    Cancel,
    /// Stops all writes in a draining region.
    StopWrites {
        expected_revision: u64,
    },
    /// Removes a region that has stopped all writes, once the other regions have its frames.
    Finish {
        expected_revision: u64,
    },
    /// Removes the region at once.
    Force {
        /// For each shard that a restored region is waiting to recover, the last seq that survives this removal.
        surviving_seqs: BTreeMap<ShardId, Seq>,
    },
}

impl From<RegionRemoval> for v1::CatalogRemoval {
    fn from(
        RegionRemoval {
            has_stopped_writes,
            last_step_revision: revision,
            was_joining,
            is_forced,
            discards_history,
        }: RegionRemoval,
    ) -> Self {
        Self { closed: has_stopped_writes, revision, was_joining, forced: is_forced, discards_history }
    }
}

impl From<v1::CatalogRemoval> for RegionRemoval {
    fn from(wire: v1::CatalogRemoval) -> Self {
        let v1::CatalogRemoval { closed, revision, was_joining, forced, discards_history } = wire;
        Self {
            has_stopped_writes: closed,
            last_step_revision: revision,
            was_joining,
            is_forced: forced,
            discards_history,
        }
    }
}

pub(super) fn removal_to_wire(region: RegionId, step: &RegionRemovalStep) -> v1::CatalogRemoveRegion {
    let step = match step {
        RegionRemovalStep::Begin { discard_history } => Step::Begin(*discard_history),
        RegionRemovalStep::BeginForced => Step::BeginForced(true),
        RegionRemovalStep::Cancel => Step::Cancel(true),
        RegionRemovalStep::StopWrites { expected_revision } => Step::Close(*expected_revision),
        RegionRemovalStep::Finish { expected_revision } => Step::Finish(*expected_revision),
        RegionRemovalStep::Force { surviving_seqs } => Step::Force(v1::CatalogForceRemoval {
            shards: surviving_seqs.keys().map(|shard| (*shard).into()).collect(),
            surviving_seqs: surviving_seqs.values().map(|seq| seq.0).collect(),
        }),
    };
    v1::CatalogRemoveRegion { region: region.0.into(), step: Some(step) }
}

pub(super) fn removal_from_wire(
    wire: v1::CatalogRemoveRegion,
) -> Result<(RegionId, RegionRemovalStep), CatalogError> {
    let step = match wire.step.ok_or_else(|| malformed_error("the command contains no change"))? {
        Step::Begin(discard_history) => RegionRemovalStep::Begin { discard_history },
        Step::BeginForced(_) => RegionRemovalStep::BeginForced,
        Step::Cancel(_) => RegionRemovalStep::Cancel,
        Step::Close(revision) => RegionRemovalStep::StopWrites { expected_revision: revision },
        Step::Finish(revision) => RegionRemovalStep::Finish { expected_revision: revision },
        Step::Force(force) => {
            let mut surviving_seqs = BTreeMap::new();
            for (shard, seq) in force.shards.iter().zip(force.surviving_seqs) {
                let shard = ShardId::try_from(shard).map_err(|error| malformed_error(error.to_string()))?;
                surviving_seqs.insert(shard, Seq(seq));
            }
            RegionRemovalStep::Force { surviving_seqs }
        }
    };
    Ok((RegionId(field_to_u16("region", wire.region)?), step))
}
