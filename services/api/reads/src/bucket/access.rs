//! Defines [`TierAccess`], a node's handle to its region's bucket and master keys.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use meridian_bucket::{Bucket, BucketOwner};
use meridian_metadata::catalog::{Catalog, StreamTier};
use meridian_segments::{MasterKeys, ObjectRef, Seek, SegmentError, SegmentStore};
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;

use super::errors::{damaged_error, unavailable_error};
use super::loads::SharedLoads;
use crate::context::NodeContext;

pub struct TierAccess {
    store: SegmentStore,
    master_keys: MasterKeys,
    is_claim_verified: AtomicBool,
    fault: Mutex<Option<String>>,
    damaged_streams: Mutex<BTreeMap<StreamId, Seek>>,
    pub(crate) loads: SharedLoads,
    /// The catalog is newer than the volume's losses up to this generation.
    pub(crate) synced_loss_generation: AtomicU64,
    /// After the losses up to this generation, no node of the region had a newer catalog.
    pub(crate) surveyed_loss_generation: AtomicU64,
}

/// Returns the owner that the bucket's marker must name.
pub fn bucket_owner(node: &NodeContext) -> BucketOwner {
    let catalog = node.catalog().state();
    BucketOwner {
        cluster: catalog.cluster().map(|cluster| cluster.to_string()).unwrap_or_default(),
        founded_at_ms: catalog.bootstrapped_at().unwrap_or_default().0,
        region: node.local_node().region.to_string(),
    }
}

impl TierAccess {
    /// A quarter of `cache_bytes` holds manifests and indexes, and the rest holds batches.
    pub fn new(bucket: Bucket, master_keys: MasterKeys, cache_bytes: u64) -> Self {
        Self {
            store: SegmentStore::new(bucket, cache_bytes / 4),
            master_keys,
            is_claim_verified: AtomicBool::new(false),
            fault: Mutex::default(),
            damaged_streams: Mutex::default(),
            loads: SharedLoads::new(cache_bytes - cache_bytes / 4),
            synced_loss_generation: AtomicU64::new(0),
            surveyed_loss_generation: AtomicU64::new(0),
        }
    }

    pub fn store(&self) -> &SegmentStore {
        &self.store
    }

    pub fn bucket(&self) -> &Bucket {
        self.store.bucket()
    }

    pub fn master_keys(&self) -> &MasterKeys {
        &self.master_keys
    }

    /// Checks, with one request, that the bucket is the one that the region has claimed.
    pub async fn check_claim(&self, node: &NodeContext) -> Result<(), ApiError> {
        let (catalog, region) = (node.catalog().state(), node.shard_host().local_origin().region);
        let store_id = catalog.tiers().store_id(region).and_then(|id| u128::from_str_radix(id, 16).ok());
        let store_id = store_id
            .ok_or_else(|| unavailable_error("the region has not claimed its bucket yet; try again"))?;
        let result = Box::pin(self.bucket().verify_claim(&bucket_owner(node), store_id)).await;
        self.is_claim_verified.store(result.is_ok(), Ordering::Relaxed);
        result.map_err(unavailable_error)
    }

    /// Whether the last [`Self::check_claim`] succeeded.
    pub fn is_claim_verified(&self) -> bool {
        self.is_claim_verified.load(Ordering::Relaxed)
    }

    /// Why the last periodic check of the bucket and the keys failed, if it did.
    pub fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }

    pub fn set_fault(&self, fault: Option<String>) {
        *self.fault.lock() = fault;
    }

    /// Decrypts the reference to a row's manifest. Returns `None` if the row has none.
    pub fn manifest_ref(&self, catalog: &Catalog, row: &StreamTier) -> Result<Option<ObjectRef>, ApiError> {
        if row.manifest.is_empty() {
            return Ok(None);
        }
        let StreamTier { stream, tenant, region, key_version, .. } = *row;
        let key = catalog.tiers().tenant_key(region, tenant, key_version).ok_or_else(|| {
            unavailable_error(format!("the catalog has no key {key_version} of tenant {tenant}; try again"))
        })?;
        let key = self.master_keys.unwrap_key(tenant, &key.wrapped).map_err(unavailable_error)?;
        ObjectRef::unseal(stream, &row.manifest, &key).map(Some).map_err(|cause| {
            damaged_error(format!("cannot open the manifest of stream {stream} in the catalog: {cause}"))
        })
    }

    /// Converts the error of a read. If an object is missing, this first updates the catalog, so that the caller can
    /// tell whether the object was replaced.
    pub(crate) async fn diagnose(&self, node: &NodeContext, error: SegmentError) -> ApiError {
        if error.is_not_found() {
            if let Err(cause) = Box::pin(node.catalog().read_barrier_failing_on_outage()).await {
                return unavailable_error(format!(
                    "{error}. The object may have been replaced, but the catalog is unavailable: {cause}"
                ));
            }
            if let Err(error) = self.check_claim(node).await {
                return error;
            }
        }
        if error.is_damage() { damaged_error(error) } else { unavailable_error(error) }
    }

    /// Returns `Ok` if a read of `row` failed on an object that a later version may have replaced. Otherwise returns
    /// the error, and requests a repair if it is damage.
    pub(crate) fn retry_if_replaced(
        &self,
        node: &NodeContext,
        row: &StreamTier,
        seek: Seek,
        error: ApiError,
    ) -> Result<(), ApiError> {
        if error.reason == Reason::Damaged {
            let catalog = node.catalog().state();
            if catalog.tiers().get(row.stream, row.region).is_none_or(|latest| latest.version != row.version)
            {
                return Ok(());
            }
            if self.damaged_streams.lock().insert(row.stream, seek).is_none() {
                tracing::error!(stream = %row.stream, %error, "a tiered object is lost or damaged");
            }
        }
        Err(error)
    }

    /// Returns each stream's latest read that has found a lost or corrupt object since the last call.
    pub fn take_damaged_streams(&self) -> BTreeMap<StreamId, Seek> {
        std::mem::take(&mut self.damaged_streams.lock())
    }
}
