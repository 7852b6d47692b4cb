//! The settings and handles that all tiering tasks of a node share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_compaction::KeyTableBudget;
use meridian_gateway::Gateway;
use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_gateway::gateway::stream_counts::qualified_stream_name;
use meridian_metadata::catalog::{Catalog, CatalogChange, StreamTier, TierChange};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::tier::access::TierAccess;
use meridian_types::{RegionId, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::error::TierError;

pub(crate) const BYTES_PER_READ: usize = 1 << 20;
/// After this time, a task commits what it has, so that other tasks and streams can run.
pub(crate) const TIME_PER_STEP: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
pub struct TieringSettings {
    /// The size at which a segment is full.
    pub segment_bytes: u64,
    /// The longest time for which an event waits for its segment to fill.
    pub upload_within: Duration,
    /// How often each stream is checked for work.
    pub round_interval: Duration,
    /// The time within which deleted events leave the bucket.
    pub erase_within: Duration,
}

/// Whether a task has stopped early, and should continue before the next round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Progress {
    Done,
    Unfinished,
}

pub(crate) struct TierContext {
    pub gateway: Gateway,
    pub settings: TieringSettings,
    /// The paths that this node's commits have removed from each stream's manifest, with the time of the commit.
    pub replaced_objects: Mutex<BTreeMap<StreamId, Vec<(Instant, String)>>>,
    /// One stream is compacted at a time, so that long passes cannot hold up all uploads.
    pub compaction_permit: Semaphore,
    pub key_table: KeyTableBudget,
}

impl TierContext {
    pub fn access(&self) -> &TierAccess {
        self.gateway.reads().tier().expect("tiering runs only on a node with a bucket")
    }

    pub fn region(&self) -> RegionId {
        self.gateway.shard_host().local_origin().region
    }

    pub fn catalog(&self) -> Arc<Catalog> {
        self.gateway.catalog().state()
    }

    pub fn row(&self, stream: StreamId) -> Option<Arc<StreamTier>> {
        self.catalog().tiers().get(stream, self.region()).cloned()
    }

    /// A deleted stream is named by its ID.
    pub fn stream_name(&self, stream: StreamId) -> String {
        let name = qualified_stream_name(&self.catalog(), stream);
        if name.is_empty() { stream.to_string() } else { name }
    }

    /// Returns a catalog with every change that was acknowledged before the call.
    pub async fn current_catalog(&self) -> Result<Arc<Catalog>, TierError> {
        Box::pin(self.gateway.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT)).await.map_err(|error| {
            let message = format!("cannot reach the catalog: {error}; uploads resume when it has a majority");
            ApiError::new(Reason::CatalogUnavailable, message)
        })?;
        Ok(self.catalog())
    }

    /// Fails unless the bucket is the one that the region has claimed. Precedes all writes and deletions.
    pub async fn check_claim(&self) -> Result<(), TierError> {
        Ok(Box::pin(self.access().check_claim(self.gateway.reads())).await?)
    }

    pub async fn propose(&self, change: TierChange) -> Result<(), TierError> {
        Box::pin(self.gateway.propose_change(CatalogChange::from_tier_change(self.region(), change))).await?;
        Ok(())
    }

    /// Returns the time by which events expire, which ignores jumps of the system clock.
    pub async fn retention_time(&self) -> Result<Timestamp, TierError> {
        let reader = self.gateway.shard_host().reader();
        let time = run_blocking(move || reader.retention_time()).await?;
        Ok(time.unwrap_or_default().min(self.gateway.clock().now()))
    }
}
