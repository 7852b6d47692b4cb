//! Decides whether offsets that neither the volume nor the catalog's row has are really missing.
//!
//! A replica can receive another node's eviction, as a checkpoint, before its own catalog has the upload or even knows
//! that the stream is tiered. A read barrier that starts after such a loss brings the upload with it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_shard::expired_prefixes;
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::ApiError;

use crate::blocking::run_blocking;
use crate::bucket::access::TierAccess;
use crate::bucket::errors::unavailable_error;
use crate::reads::ReadRouter;

/// Shorter than the timeout of a peer's request. The monitor's barrier has no such limit.
const READER_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes the catalog newer than the losses up to `generation`, and returns whether it is.
pub(super) async fn sync_catalog(reads: &ReadRouter, tier: &TierAccess, generation: u64) -> bool {
    if generation > tier.synced_loss_generation.load(Ordering::Acquire) {
        let latest = reads.shard_host().reader().last_loss_generation();
        if Box::pin(reads.catalog().read_barrier_failing_on_outage()).await.is_err() {
            return false;
        }
        tier.synced_loss_generation.fetch_max(latest, Ordering::AcqRel);
    }
    true
}

/// The offsets missing from the volume for which the catalog's row is conclusive.
pub(super) enum ExplainedLosses {
    All,
    /// The catalog is unavailable, but the node's own retention check deleted these prefixes of an untiered stream.
    Expired(BTreeMap<Lane, Offset>),
}

impl ExplainedLosses {
    /// Call this after reading the volume, and before reading the catalog.
    pub async fn find(reads: &ReadRouter, stream: StreamId) -> Result<Self, ApiError> {
        let Some(tier) = reads.tier() else { return Ok(Self::All) };
        let (reader, region) = (reads.shard_host().reader(), reads.shard_host().local_origin().region);
        let sync = sync_catalog(reads, tier, reader.loss_generation(stream));
        if tokio::time::timeout(READER_SYNC_TIMEOUT, sync).await == Ok(true) {
            return Ok(Self::All);
        }
        let catalog = reads.catalog().state();
        if catalog.tiering_policy(stream, region).is_some() || catalog.tiers().get(stream, region).is_some() {
            return Ok(Self::Expired(BTreeMap::new()));
        }
        let expired =
            run_blocking(move || Ok(expired_prefixes(&reader, |lane| lane.stream == stream))).await?;
        Ok(Self::Expired(expired.iter().map(|prefix| (prefix.lane, prefix.before_offset)).collect()))
    }

    /// Returns the offset from which the bucket may have more of a lane than the row says.
    pub fn unexplained_from(&self, lane: Lane) -> Offset {
        match self {
            Self::All => Offset(u64::MAX),
            Self::Expired(prefixes) => prefixes.get(&lane).copied().unwrap_or_default(),
        }
    }

    /// Fails unless the row is conclusive for the offsets before `end`.
    pub fn check(&self, lane: Lane, end: Offset) -> Result<(), ApiError> {
        if end <= self.unexplained_from(lane) {
            return Ok(());
        }
        Err(unavailable_error(format!(
            "this node cannot reach the catalog to check whether the bucket has lane {lane} before offset {end}; \
             try again, or use another node"
        )))
    }
}
