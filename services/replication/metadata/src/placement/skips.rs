//! Records skipped transactions. These are transactions that another region left open, and that this region's readers
//! no longer wait for.
//!
//! The record is kept in the region's placement. It cannot be in the lane, because only the origin may append to a
//! lane. It cannot be in the catalog, which may have no majority while the origin is down.

use meridian_types::{Lane, Offset, ProducerId, Timestamp};
use meridian_wire::v1;

use super::reply::{PlacementError, malformed_error};
use super::rows::SkippedTransaction;
use super::state::Placement;
use crate::catalog::FeatureLevel;

impl Placement {
    /// All skipped transactions, by lane and offset.
    pub fn skipped_transactions(&self) -> impl Iterator<Item = &SkippedTransaction> {
        self.skipped_transactions.values()
    }

    /// The skipped transactions of one lane, by offset.
    pub fn skipped_transactions_in_lane(&self, lane: Lane) -> impl Iterator<Item = &SkippedTransaction> {
        self.skipped_transactions.range((lane, Offset::ZERO)..=(lane, Offset(u64::MAX))).map(|(_, skip)| skip)
    }

    /// Returns the offset in `lane` before which readers do not wait for open transactions, because this region has
    /// skipped them.
    pub fn skipped_transactions_end_offset(&self, lane: Lane) -> Offset {
        self.skipped_transactions_in_lane(lane).map(|skip| skip.lane_end_offset).max().unwrap_or(Offset::ZERO)
    }

    /// Whether a node whose highest supported feature level is `max_feature_level` can apply this region's placement
    /// log.
    pub fn is_readable_at_feature_level(&self, max_feature_level: u32) -> bool {
        !self.has_ever_skipped_transactions || max_feature_level >= FeatureLevel::V0_3.number()
    }

    /// Merges `skip` into any existing record of the same transaction, so that a repeated or late proposal never undoes
    /// progress.
    pub(super) fn put_skipped_transaction(&mut self, skip: SkippedTransaction) {
        self.has_ever_skipped_transactions = true;
        let existing = self.skipped_transactions.entry((skip.lane, skip.first_offset)).or_insert(skip);
        existing.lane_end_offset = existing.lane_end_offset.max(skip.lane_end_offset);
        existing.commit_discovered_at = existing.commit_discovered_at.or(skip.commit_discovered_at);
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
            committed_at_ms: skip.commit_discovered_at.map(|at| at.0),
        }
    }
}

impl TryFrom<v1::PlacementSkip> for SkippedTransaction {
    type Error = PlacementError;

    fn try_from(wire: v1::PlacementSkip) -> Result<Self, PlacementError> {
        let lane = wire.lane.ok_or_else(|| {
            malformed_error(
                "the record of a skipped transaction is invalid: it does not specify the transaction's lane",
            )
        })?;
        Ok(Self {
            lane: Lane::try_from(&lane).map_err(|error| malformed_error(error.to_string()))?,
            producer: ProducerId(wire.producer_id),
            first_offset: Offset(wire.first),
            lane_end_offset: Offset(wire.next),
            skipped_at: Timestamp(wire.skipped_at_ms),
            commit_discovered_at: wire.committed_at_ms.map(Timestamp),
        })
    }
}
