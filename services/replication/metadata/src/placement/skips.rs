//! Records the open transactions of other regions that this region's readers no longer wait for.
//!
//! The record is in the region's placement, because only the origin may append to a lane, and the catalog may have no
//! majority while the origin is down.

use meridian_types::{Lane, Offset, ProducerId, Timestamp};
use meridian_wire::v1;

use super::reply::{PlacementError, malformed};
use super::rows::SkippedTransaction;
use super::state::Placement;
use crate::catalog::FeatureLevel;

impl Placement {
    /// All skipped transactions, by lane and offset.
    pub fn skips(&self) -> impl Iterator<Item = &SkippedTransaction> {
        self.skipped_transactions.values()
    }

    /// The skipped transactions of one lane, by offset.
    pub fn skips_in_lane(&self, lane: Lane) -> impl Iterator<Item = &SkippedTransaction> {
        self.skipped_transactions.range((lane, Offset::ZERO)..=(lane, Offset(u64::MAX))).map(|(_, skip)| skip)
    }

    /// The offset of a lane before which readers do not wait for open transactions.
    pub fn skipped_before(&self, lane: Lane) -> Offset {
        self.skips_in_lane(lane).map(|skip| skip.lane_end_offset).max().unwrap_or(Offset::ZERO)
    }

    /// Whether a node that supports at most this feature level can apply this region's log.
    pub fn is_readable_at(&self, max_feature_level: u32) -> bool {
        !self.has_skipped_transactions || max_feature_level >= FeatureLevel::V0_3.number()
    }

    /// Merges `skip` into any existing record of the same transaction, so that a repeated or late proposal never undoes
    /// progress.
    pub(super) fn put_skip(&mut self, skip: SkippedTransaction) {
        self.has_skipped_transactions = true;
        let existing = self.skipped_transactions.entry((skip.lane, skip.first_offset)).or_insert(skip);
        existing.lane_end_offset = existing.lane_end_offset.max(skip.lane_end_offset);
        existing.committed_at = existing.committed_at.or(skip.committed_at);
    }
}

impl From<&SkippedTransaction> for v1::PlacementSkip {
    fn from(skip: &SkippedTransaction) -> Self {
        Self {
            lane: Some(skip.lane.into()),
            producer_id: skip.producer.0,
            first: skip.first_offset.0,
            next: skip.lane_end_offset.0,
            skipped_at_ms: skip.skipped_at.0,
            committed_at_ms: skip.committed_at.map(|at| at.0),
        }
    }
}

impl TryFrom<v1::PlacementSkip> for SkippedTransaction {
    type Error = PlacementError;

    fn try_from(wire: v1::PlacementSkip) -> Result<Self, PlacementError> {
        let lane = wire.lane.ok_or_else(|| {
            malformed(
                "the record of a skipped transaction is invalid: it does not specify the transaction's lane",
            )
        })?;
        Ok(Self {
            lane: Lane::try_from(&lane).map_err(|error| malformed(error.to_string()))?,
            producer: ProducerId(wire.producer_id),
            first_offset: Offset(wire.first),
            lane_end_offset: Offset(wire.next),
            skipped_at: Timestamp(wire.skipped_at_ms),
            committed_at: wire.committed_at_ms.map(Timestamp),
        })
    }
}
