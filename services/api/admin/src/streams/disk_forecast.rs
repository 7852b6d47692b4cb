//! Forecasts whether a disk will fill up before retention drops any of a stream's events.
//!
//! The forecast assumes that current rates continue. It is advisory and never causes a request to be rejected.

use futures::future::join_all;
use meridian_metadata::catalog::StreamRow;
use meridian_types::Timestamp;
use meridian_wire::v1::NodeUsage;

use crate::admin::Admin;
use crate::operate::overview::local_region::fetch_node_report;

/// Minimum age of a stream's data for estimating its growth rate.
const MIN_RATE_SAMPLE_MS: u64 = 60_000;
/// How far ahead the forecast looks for streams with unlimited retention.
const FORECAST_HORIZON_MS: u64 = 365 * 24 * 3_600_000;

/// A stream's current size and age, with its retention limits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetentionUsage {
    /// Bytes stored on one node.
    pub bytes: u64,
    /// Age of the oldest event.
    pub age_ms: u64,
    /// `None` if events never expire.
    pub max_age_ms: Option<u64>,
    /// Size limit per node. `None` if unlimited.
    pub max_bytes: Option<u64>,
}

impl RetentionUsage {
    /// Estimates how long the stream takes to grow by `bytes`. Returns `None` if its rate is unknown.
    fn ms_to_grow_by(&self, bytes: u64) -> Option<u64> {
        if self.bytes == 0 || self.age_ms < MIN_RATE_SAMPLE_MS {
            return None;
        }
        let duration_ms = u128::from(bytes) * u128::from(self.age_ms) / u128::from(self.bytes);
        Some(u64::try_from(duration_ms).unwrap_or(u64::MAX))
    }

    /// Estimates the time until `disk` is full. Returns `None` if it does not fill or retention drops events first.
    fn ms_until_full(&self, disk: &NodeUsage) -> Option<u64> {
        // Use the stream's growth rate as well as the disk's own forecast. A disk whose usage is constant today starts
        // to fill if the stream's retention is extended.
        let full_in_ms =
            [disk.full_in_ms, self.ms_to_grow_by(disk.disk_free_bytes)].into_iter().flatten().min()?;
        let ms_until_age_limit = self.max_age_ms.map(|limit| limit.saturating_sub(self.age_ms));
        let headroom_bytes = self.max_bytes.map(|limit| limit.saturating_sub(self.bytes));
        let ms_until_size_limit =
            headroom_bytes.map(|headroom_bytes| self.ms_to_grow_by(headroom_bytes).unwrap_or(0));
        let first_drop_ms = [ms_until_age_limit, ms_until_size_limit]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(FORECAST_HORIZON_MS);
        (full_in_ms < first_drop_ms).then_some(full_in_ms)
    }
}

/// Returns the time at which a disk in this region fills up, if that is before retention drops any events. `usage`
/// covers the whole stream, as if it were on one node.
pub(super) async fn disk_full_at(
    admin: &Admin,
    usage: RetentionUsage,
    stream: &StreamRow,
    now: Timestamp,
) -> Option<u64> {
    let local_region_name = admin.local_node().region.as_str();
    let nodes = admin.node_rows().into_iter().filter(|node| node.region == local_region_name);
    let statuses = join_all(nodes.map(|node| async move { fetch_node_report(admin, &node).await })).await;
    let placement = admin.region().placement();
    let shards =
        admin.reads().shards_of_stream(stream).into_iter().filter_map(|shard| placement.shard(shard));
    let (nodes, replicas) = (statuses.len(), shards.map(|row| row.members.len()).max().unwrap_or(1));
    let to_bytes_per_node = |bytes: u64| bytes / nodes.max(1) as u64 * replicas.min(nodes) as u64;
    let usage = RetentionUsage {
        bytes: to_bytes_per_node(usage.bytes),
        max_bytes: usage.max_bytes.map(to_bytes_per_node),
        ..usage
    };
    let disks = statuses.into_iter().filter_map(|status| status?.usage);
    let full_in_ms = disks.filter_map(|disk| usage.ms_until_full(&disk)).min()?;
    Some(now.0.saturating_add(full_in_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 3_600_000;
    const GIB: u64 = 1 << 30;

    fn disk(free_gib: u64, full_in_days: Option<u64>) -> NodeUsage {
        let full_in_ms = full_in_days.map(|days_until_full| days_until_full * DAY_MS);
        NodeUsage { disk_free_bytes: free_gib * GIB, full_in_ms, ..NodeUsage::default() }
    }

    /// Returns the usage of a stream that received 10 GiB in the last ten days.
    fn usage_with_limits(max_days: Option<u64>, max_gib: Option<u64>) -> RetentionUsage {
        let (max_age_ms, max_bytes) =
            (max_days.map(|days_until_full| days_until_full * DAY_MS), max_gib.map(|gib| gib * GIB));
        RetentionUsage { bytes: 10 * GIB, age_ms: 10 * DAY_MS, max_age_ms, max_bytes }
    }

    #[test]
    fn forecasts_full_disk_when_retention_exceeds_capacity() {
        let days_until_full =
            |usage: RetentionUsage, disk: &NodeUsage| usage.ms_until_full(disk).map(|ms| ms / DAY_MS);
        // Steady state: with ten days of retention, disk usage is constant.
        let steady_disk = disk(20, None);
        assert_eq!(days_until_full(usage_with_limits(Some(10), None), &steady_disk), None);
        assert_eq!(days_until_full(usage_with_limits(Some(29), None), &steady_disk), None);
        assert_eq!(days_until_full(usage_with_limits(Some(31), None), &steady_disk), Some(20));
        assert_eq!(days_until_full(usage_with_limits(None, None), &steady_disk), Some(20), "for ever");
        assert_eq!(days_until_full(usage_with_limits(None, None), &disk(1_000, None)), None, "in years");
        // This disk fills sooner, because other streams grow too.
        let filling_disk = disk(20, Some(5));
        assert_eq!(days_until_full(usage_with_limits(Some(31), None), &filling_disk), Some(5));
        assert_eq!(
            days_until_full(usage_with_limits(Some(12), None), &filling_disk),
            None,
            "something goes before"
        );
        // A size limit also bounds growth.
        assert_eq!(days_until_full(usage_with_limits(Some(31), Some(15)), &steady_disk), None);
        assert_eq!(days_until_full(usage_with_limits(None, Some(40)), &steady_disk), Some(20));
    }

    #[test]
    fn new_stream_uses_only_disk_forecast() {
        let new_stream = |max_days: u64| RetentionUsage {
            max_age_ms: Some(max_days * DAY_MS),
            ..RetentionUsage::default()
        };
        assert_eq!(new_stream(7).ms_until_full(&disk(20, None)), None);
        assert_eq!(new_stream(7).ms_until_full(&disk(20, Some(3))), Some(3 * DAY_MS));
        assert_eq!(new_stream(2).ms_until_full(&disk(20, Some(3))), None);
        let young_stream = RetentionUsage { bytes: GIB, age_ms: 1_000, ..new_stream(7) };
        assert_eq!(young_stream.ms_until_full(&disk(20, None)), None, "a moment tells nothing");
    }
}
