//! Caches each tenant's statistics. The cached statistics are not filtered by any caller's permissions.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use meridian_types::{StreamId, TenantId};
use meridian_wire::v1;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::cache::Cache;
use crate::merge::{GroupStatsRow, StreamTotals};

/// Memory limit for the cached statistics of all tenants. The most recently used tenant's statistics are kept even if
/// they exceed it.
const MAX_CACHE_BYTES: usize = 32 << 20;
/// Estimated memory per cached tenant, stream and group.
const ESTIMATED_BYTES_PER_TENANT: usize = 4_096;
const ESTIMATED_BYTES_PER_STREAM: usize = 2 * size_of::<(StreamId, StreamTotals)>();
const ESTIMATED_BYTES_PER_GROUP: usize = size_of::<GroupStatsRow>() + 128;
const MAX_CONCURRENT_TENANT_LOADS: usize = 4;

/// The statistics of one tenant in the whole cluster.
pub struct TenantStats {
    pub coverage: v1::StatsCoverage,
    pub streams: HashMap<StreamId, StreamTotals>,
    pub groups: Vec<GroupStatsRow>,
}

struct CachedTenant {
    cache: Arc<Cache<TenantStats>>,
    last_used_at: Instant,
}

pub struct TenantCaches {
    tenants: Mutex<HashMap<TenantId, CachedTenant>>,
    pub load_permits: Semaphore,
}

impl Default for TenantCaches {
    fn default() -> Self {
        Self { tenants: Mutex::default(), load_permits: Semaphore::new(MAX_CONCURRENT_TENANT_LOADS) }
    }
}

impl TenantCaches {
    pub fn cache_of(&self, tenant: TenantId) -> Arc<Cache<TenantStats>> {
        let (mut tenants, last_used_at) = (self.tenants.lock(), Instant::now());
        let cached =
            tenants.entry(tenant).or_insert_with(|| CachedTenant { cache: Arc::default(), last_used_at });
        cached.last_used_at = last_used_at;
        cached.cache.clone()
    }

    /// Drops the statistics that are too old to be served, and the least recently used ones beyond the memory limit.
    pub fn evict(&self) {
        let mut tenants = self.tenants.lock();
        let mut by_recency: Vec<_> = tenants.drain().collect();
        by_recency.sort_unstable_by_key(|(_, cached)| Reverse(cached.last_used_at));
        let mut total_bytes = 0;
        for (tenant, cached) in by_recency {
            let stats = cached.cache.peek();
            total_bytes += stats.as_ref().map_or(0, |stats| {
                ESTIMATED_BYTES_PER_TENANT
                    + stats.streams.len() * ESTIMATED_BYTES_PER_STREAM
                    + stats.groups.len() * ESTIMATED_BYTES_PER_GROUP
            });
            let fits = total_bytes <= MAX_CACHE_BYTES || tenants.is_empty();
            let is_in_use = Arc::strong_count(&cached.cache) > 1;
            if is_in_use || (stats.is_some() && fits) {
                tenants.insert(tenant, cached);
            }
        }
    }
}
