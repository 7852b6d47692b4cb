//! Applies a stream's total retention to the summaries of its tier.
//!
//! As on the volume, the age limit never deletes a younger event, and the size limit never leaves fewer bytes.

use meridian_metadata::catalog::{Catalog, RetentionPolicy, TierLane};
use meridian_segments::RangeSummary;
use meridian_types::{Lane, Offset, RegionId, StreamId, Timestamp};

/// Returns the time up to which received events have expired.
pub(crate) fn age_cutoff(policy: &RetentionPolicy, now: Timestamp) -> Option<Timestamp> {
    now.0.checked_sub(policy.max_age_at(now)?.as_millis().try_into().ok()?).map(Timestamp)
}

/// Returns the time before which a region has deliberately skipped a stream's events.
pub(crate) fn skipped_before(catalog: &Catalog, stream: StreamId, region: RegionId) -> Option<Timestamp> {
    let created_at = catalog.stream(stream)?.created_at;
    catalog.region(region)?.history_start().filter(|start| created_at < *start)
}

/// The limits that a lane's tier may exceed. The same limits remove the same batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExceededLimits {
    pub trim: Option<Offset>,
    pub age_cutoff: Option<Timestamp>,
    pub excess_bytes: Option<u64>,
    /// The first offset that another region has yet to store in its bucket.
    pub held_from: Option<Offset>,
}

impl ExceededLimits {
    /// `retained_bytes` must be at most the lane's size in the tier and on the volume together.
    pub fn find(
        policy: &RetentionPolicy,
        lane: Lane,
        tier: &TierLane,
        retained_bytes: u64,
        now: Timestamp,
    ) -> Option<Self> {
        let trim = policy.trim_cursor.as_ref().map(|cursor| cursor.next(lane.origin, lane.partition));
        let cutoff = age_cutoff(policy, now).filter(|cutoff| tier.first_hlc.time() <= *cutoff);
        let excess_bytes = policy.max_bytes_per_lane.map(|limit| retained_bytes.saturating_sub(limit));
        let limits = Self {
            trim: trim.filter(|trim| *trim > tier.start),
            age_cutoff: cutoff.map(|cutoff| cutoff.min(tier.last_hlc.time())),
            excess_bytes: excess_bytes.filter(|bytes| *bytes > 0 && tier.end >= policy.size_counts_from),
            held_from: None,
        };
        (!tier.is_empty() && limits != Self::default()).then_some(limits)
    }
}

/// Returns the first offset from `start` on that another region may still copy. Only a lane's origin, or its custodian,
/// holds events.
pub(crate) fn first_offset_needed_elsewhere(
    catalog: &Catalog,
    region: RegionId,
    lane: Lane,
    start: Offset,
) -> Option<Offset> {
    let holder = catalog.stream(lane.stream).map_or(lane.origin, |row| row.custodian(lane.origin));
    let others = catalog.active_regions().map(|other| other.id).filter(|other| {
        holder.region == region && *other != region && catalog.tiering_policy(lane.stream, *other).is_some()
    });
    let needed = others.map(|other| match catalog.tiers().lane(lane, other) {
        Some(tier) if skipped_before(catalog, lane.stream, other).is_some() => {
            tier.covered_until(start.max(tier.start))
        }
        Some(tier) => tier.covered_until(start.max(tier.expired_before)),
        None => start,
    });
    needed.min()
}

/// Lowers `expired_end` to keep the newest whole pieces that end after `held_from`, up to `max_held_bytes`.
pub(crate) fn apply_hold(
    pieces: &[RangeSummary],
    expired_end: Offset,
    held_from: Offset,
    mut max_held_bytes: u64,
) -> Offset {
    let mut end = expired_end;
    for piece in pieces.iter().rev().filter(|piece| piece.start.max(held_from) < piece.end.min(expired_end)) {
        let Some(remaining) = max_held_bytes.checked_sub(piece.bytes) else { break };
        (end, max_held_bytes) = (piece.start, remaining);
    }
    end
}
