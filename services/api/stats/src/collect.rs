//! Collects the statistics of a tenant from all nodes.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use meridian_groups::stats::stored_group_stats;
use meridian_types::{RegionId, TenantId};
use meridian_wire::{ApiError, v1};

use crate::cache::MIN_TTL;
use crate::merge::{merge_groups, merge_streams};
use crate::peers::{NodeResponses, read_all_stats};
use crate::stats::{StatsCollector, unavailable_error};
use crate::tenant_cache::TenantStats;

/// Each stream and group adds this much to the time to live of a tenant's cached statistics: 10 s for 100,000 streams.
const CACHE_TTL_PER_STREAM_OR_GROUP: Duration = Duration::from_micros(100);

/// Returns the recent statistics of a tenant.
pub async fn tenant_stats(stats: &StatsCollector, tenant: TenantId) -> Result<Arc<TenantStats>, ApiError> {
    let cache = stats.tenant_caches().cache_of(tenant);
    cache.get(collect_tenant_stats(stats.clone(), tenant).boxed()).await.ok_or_else(unavailable_error)
}

async fn collect_tenant_stats(stats: StatsCollector, tenant: TenantId) -> Option<(TenantStats, Duration)> {
    let _permit = stats.tenant_caches().load_permits.acquire().await.ok()?;
    stats.tenant_caches().evict();
    let collected_at_ms = stats.admin().clock().now().0;
    let NodeResponses { responses_with_region: mut reports, missing_nodes, incomplete_regions } =
        read_all_stats(&stats, tenant).await;
    let complete_since_ms = reports.iter().map(|(_, report)| report.history_since_ms).max();
    let coverage = v1::StatsCoverage {
        collected_at_ms,
        complete_since_ms: complete_since_ms.unwrap_or(collected_at_ms),
        missing_nodes,
    };
    let mut stored_reports = Vec::new();
    for region in incomplete_regions {
        stored_reports.push(group_stats_from_logs(&stats, region, tenant));
    }
    reports.extend(join_all(stored_reports).await);
    let merge = move || {
        let streams = merge_streams(&reports);
        TenantStats { coverage, streams, groups: merge_groups(reports) }
    };
    let merged = tokio::task::spawn_blocking(merge).await.ok()?;
    let ttl = MIN_TTL
        + CACHE_TTL_PER_STREAM_OR_GROUP * u32::try_from(merged.streams.len() + merged.groups.len()).ok()?;
    Some((merged, ttl))
}

/// Reads a region's group statistics from this region's replicas or mirrors of its logs. Used when some of that
/// region's nodes did not report.
async fn group_stats_from_logs(
    stats: &StatsCollector,
    region: RegionId,
    tenant: TenantId,
) -> (RegionId, v1::ReadStatsResponse) {
    let groups = stored_group_stats(stats.admin().groups(), region, tenant).boxed().await;
    (region, v1::ReadStatsResponse { groups, ..Default::default() })
}
