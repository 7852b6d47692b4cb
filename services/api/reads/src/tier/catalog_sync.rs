//! Decides whether offsets that neither the volume nor the catalog's row has are really missing.
//!
//! A replica can receive another node's eviction, as a checkpoint, before its own catalog has the upload or even knows
//! that the stream is tiered. A read barrier that starts after such a loss brings the upload with it. Untiered
//! streams must stay readable without a catalog majority, so a survey of the region's nodes can replace that barrier.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_shard::expired_prefixes;
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::ApiError;
use tokio::time::timeout;

use crate::blocking::run_blocking;
use crate::bucket::access::TierAccess;
use crate::bucket::errors::unavailable_error;
use crate::reads::ReadRouter;

/// Together with [`SURVEY_TIMEOUT`], shorter than the timeout of a peer's request. The monitor's barrier has no such limit.
const READER_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
const SURVEY_TIMEOUT: Duration = Duration::from_millis(500);

/// Makes the catalog newer than the losses up to `generation`, and returns whether it is.
async fn sync_catalog(reads: &ReadRouter, tier: &TierAccess, generation: u64) -> bool {
    if generation > tier.synced_loss_generation.load(Ordering::Acquire) {
        let latest = reads.shard_host().reader().last_loss_generation();
        if Box::pin(reads.catalog().read_barrier_failing_on_outage()).await.is_err() {
            return false;
        }
        tier.synced_loss_generation.fetch_max(latest, Ordering::AcqRel);
    }
    true
}

/// Returns whether the catalog has the uploads behind all evictions up to `generation`, without a catalog majority.
/// A node evicts only what its own catalog lists, so this holds if no node of the region has a newer catalog.
async fn survey_region(reads: &ReadRouter, tier: &TierAccess, generation: u64) -> bool {
    if generation > tier.surveyed_loss_generation.load(Ordering::Acquire) {
        let latest = reads.shard_host().reader().last_loss_generation();
        let (revision, region) =
            (reads.catalog().state().revision(), reads.shard_host().local_origin().region);
        let mut peers = reads.nodes_in(|other| other == region);
        peers.retain(|node| *node != reads.local_node().node);
        if !peers.iter().all(|node| reads.region().is_live(*node)) {
            return false;
        }
        let all_shards = BTreeSet::new();
        let queries = try_join_all(
            peers.into_iter().map(|node| reads.peers().log_end_positions(node, None, &all_shards)),
        );
        let Ok(Ok(responses)) = timeout(SURVEY_TIMEOUT, queries).await else { return false };
        if responses.iter().any(|response| response.catalog_revision > revision) {
            return false;
        }
        tier.surveyed_loss_generation.fetch_max(latest, Ordering::AcqRel);
    }
    true
}

/// Checks the losses so far, so that a later outage of the catalog or of another node does not affect reads.
pub(super) async fn explain_losses(reads: &ReadRouter, tier: &TierAccess) {
    let generation = reads.shard_host().reader().last_loss_generation();
    if !sync_catalog(reads, tier, generation).await {
        Box::pin(survey_region(reads, tier, generation)).await;
    }
}

/// Whether this node's catalog has neither a tiering policy nor a row for the stream in this region.
pub(super) fn is_untiered(reads: &ReadRouter, stream: StreamId) -> bool {
    let (catalog, region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
    catalog.tiering_policy(stream, region).is_none() && catalog.tiers().get(stream, region).is_none()
}

/// The offsets missing from the volume for which the catalog's row is conclusive.
pub(super) enum ExplainedLosses {
    All,
    /// The catalog may be behind, but the node's own retention deleted these ranges, or the region never received them.
    /// They are sorted by their starts.
    Only(BTreeMap<Lane, Vec<Range<Offset>>>),
}

impl ExplainedLosses {
    /// Call this after reading the volume, and before reading the catalog.
    pub async fn find(reads: &ReadRouter, stream: StreamId) -> Result<Self, ApiError> {
        let Some(tier) = reads.tier() else { return Ok(Self::All) };
        let reader = reads.shard_host().reader();
        let generation = reader.loss_generation(stream);
        let is_surveyed = generation <= tier.surveyed_loss_generation.load(Ordering::Acquire);
        if (is_surveyed && is_untiered(reads, stream))
            || timeout(READER_SYNC_TIMEOUT, sync_catalog(reads, tier, generation)).await == Ok(true)
        {
            return Ok(Self::All);
        }
        // A survey is not enough for a tiered stream, because a rolled-back node has forgotten its later uploads.
        if !is_untiered(reads, stream) {
            return Ok(Self::Only(BTreeMap::new()));
        }
        if Box::pin(survey_region(reads, tier, generation)).await {
            return Ok(Self::All);
        }
        let expired =
            run_blocking(move || Ok(expired_prefixes(&reader, |lane| lane.stream == stream))).await?;
        let mut ranges: BTreeMap<Lane, Vec<Range<Offset>>> = BTreeMap::new();
        for prefix in expired {
            let Some(lane) = reads.shard_host().reader().logical_lane(prefix.lane) else { continue };
            ranges.entry(lane).or_default().push(Offset::ZERO..prefix.before_offset);
        }
        for gap in reads.region().gaps().all_gaps().iter().filter(|gap| gap.lane.stream == stream) {
            ranges.entry(gap.lane).or_default().push(gap.offsets());
        }
        Ok(Self::Only(ranges))
    }

    /// Returns the first offset at or after `from` that the bucket may have, although the row does not list it.
    pub fn first_unexplained(&self, lane: Lane, from: Offset) -> Offset {
        let Self::Only(ranges) = self else { return Offset(u64::MAX) };
        let ranges = ranges.get(&lane).into_iter().flatten();
        ranges.fold(from, |next, range| if range.contains(&next) { range.end } else { next })
    }

    /// Fails unless the row is conclusive for the `missing` offsets.
    pub fn check(&self, lane: Lane, missing: Range<Offset>) -> Result<(), ApiError> {
        let offset = self.first_unexplained(lane, missing.start);
        if offset >= missing.end {
            return Ok(());
        }
        Err(unavailable_error(format!(
            "this node cannot reach the catalog to check whether the bucket has offset {offset} of lane {lane}; \
             try again, or use another node"
        )))
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId};

    use super::*;

    #[test]
    fn every_missing_offset_needs_an_explanation() {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        let range = |(start, end)| Offset(start)..Offset(end);
        let losses = ExplainedLosses::Only([(lane, [(0, 5), (3, 8), (10, 12)].map(range).to_vec())].into());
        let results =
            [(0, 8), (10, 12), (9, 9), (0, 12), (11, 13)].map(|ends| losses.check(lane, range(ends)).is_ok());
        assert_eq!(results, [true, true, true, false, false]);
    }
}
