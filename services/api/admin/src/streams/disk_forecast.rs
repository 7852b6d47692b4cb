//! Forecasts whether a disk will fill up before retention drops any of a stream's events.
//!
//! The forecast assumes that current rates continue. It is advisory and never causes a request to be rejected.

use futures::future::join_all;
use meridian_metadata::catalog::StreamRow;
use meridian_types::Timestamp;
use meridian_types::settings::TieringPolicy;
use meridian_wire::v1::NodeUsage;

use crate::admin::Admin;
use crate::operate::overview::local_region::fetch_node_report;

/// A stream's growth rate is estimated only if its oldest event is at least this old.
const MIN_HISTORY_FOR_FORECAST_MS: u64 = 60_000;
/// How far ahead the forecast looks for streams with unlimited retention.
const FORECAST_HORIZON_MS: u64 = 365 * 24 * 3_600_000;

/// A stream's current size and age without its evicted events, and its retention limits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StreamSizeAndRetention {
    /// Bytes stored on one node.
    pub bytes_per_node: u64,
    /// Age of the oldest event.
    pub oldest_event_age_ms: u64,
    /// `None` if events never expire.
    pub max_age_ms: Option<u64>,
    /// Size limit per node. `None` if unlimited.
    pub max_bytes: Option<u64>,
}

impl StreamSizeAndRetention {
    /// Adds the limits of a local retention.
    pub fn with_local_retention(self, policy: TieringPolicy, lane_count: u64) -> Self {
        let max_age_ms = policy.max_local_age.and_then(|age| u64::try_from(age.as_millis()).ok());
        let max_bytes = policy.max_local_bytes_per_lane.map(|bytes| bytes.saturating_mul(lane_count));
        Self {
            max_age_ms: self.max_age_ms.into_iter().chain(max_age_ms).min(),
            max_bytes: self.max_bytes.into_iter().chain(max_bytes).min(),
            ..self
        }
    }

    /// Estimates how long the stream takes to grow by `bytes`. Returns `None` if its rate is unknown.
    fn estimate_growth_time_ms(&self, bytes: u64) -> Option<u64> {
        if self.bytes_per_node == 0 || self.oldest_event_age_ms < MIN_HISTORY_FOR_FORECAST_MS {
            return None;
        }
        let duration_ms =
            u128::from(bytes) * u128::from(self.oldest_event_age_ms) / u128::from(self.bytes_per_node);
        Some(u64::try_from(duration_ms).unwrap_or(u64::MAX))
    }

    /// Estimates the time until `disk` is full. Returns `None` if the disk is not filling up, or if retention starts to
    /// delete events before the disk is full.
    fn ms_until_disk_full(&self, disk: &NodeUsage) -> Option<u64> {
        // Use the stream's growth rate as well as the disk's own forecast. A disk whose usage is constant today starts
        // to fill if the stream's retention is extended.
        let full_in_ms = [disk.full_in_ms, self.estimate_growth_time_ms(disk.disk_free_bytes)]
            .into_iter()
            .flatten()
            .min()?;
        let ms_until_age_limit = self.max_age_ms.map(|limit| limit.saturating_sub(self.oldest_event_age_ms));
        let headroom_bytes = self.max_bytes.map(|limit| limit.saturating_sub(self.bytes_per_node));
        let ms_until_size_limit =
            headroom_bytes.map(|headroom_bytes| self.estimate_growth_time_ms(headroom_bytes).unwrap_or(0));
        let ms_until_first_deletion = [ms_until_age_limit, ms_until_size_limit]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(FORECAST_HORIZON_MS);
        (full_in_ms < ms_until_first_deletion).then_some(full_in_ms)
    }
}

/// Forecasts when a disk in this region will be full. Returns `None` unless that happens before retention deletes any
/// events. `usage` is the whole stream's usage, before it is divided among the nodes.
pub(super) async fn forecast_disk_full_time(
    admin: &Admin,
    usage: StreamSizeAndRetention,
    stream: &StreamRow,
    now: Timestamp,
) -> Option<u64> {
    let local_region_name = admin.local_node().region.as_str();
    let nodes = admin.nodes_to_wire().into_iter().filter(|node| node.region == local_region_name);
    let statuses = join_all(nodes.map(|node| async move { fetch_node_report(admin, &node).await })).await;
    let placement = admin.region().placement();
    let shards =
        admin.reads().shards_of_stream(stream).into_iter().filter_map(|shard| placement.shard(shard));
    let (nodes, replicas) = (statuses.len(), shards.map(|row| row.members.len()).max().unwrap_or(1));
    let to_bytes_per_node = |bytes: u64| bytes / nodes.max(1) as u64 * replicas.min(nodes) as u64;
    let usage = StreamSizeAndRetention {
        bytes_per_node: to_bytes_per_node(usage.bytes_per_node),
        max_bytes: usage.max_bytes.map(to_bytes_per_node),
        ..usage
    };
    let disk_usages = statuses.into_iter().filter_map(|status| status?.usage);
    let ms_until_full = disk_usages.filter_map(|disk| usage.ms_until_disk_full(&disk)).min()?;
    Some(now.0.saturating_add(ms_until_full))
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
    fn usage_with_limits(max_days: Option<u64>, max_gib: Option<u64>) -> StreamSizeAndRetention {
        let (max_age_ms, max_bytes) =
            (max_days.map(|days_until_full| days_until_full * DAY_MS), max_gib.map(|gib| gib * GIB));
        StreamSizeAndRetention {
            bytes_per_node: 10 * GIB,
            oldest_event_age_ms: 10 * DAY_MS,
            max_age_ms,
            max_bytes,
        }
    }

    #[test]
    fn only_the_local_retention_fills_a_disk() {
        let local = |days: Option<u64>| TieringPolicy {
            max_local_age: days.map(|days| std::time::Duration::from_millis(days * DAY_MS)),
            ..TieringPolicy::default()
        };
        let days_until_full = |proposed_days| {
            let usage = StreamSizeAndRetention {
                bytes_per_node: GIB,
                oldest_event_age_ms: DAY_MS,
                ..Default::default()
            };
            let usage = usage.with_local_retention(local(proposed_days), 1);
            usage.ms_until_disk_full(&disk(5, None)).map(|ms| ms / DAY_MS)
        };
        assert_eq!([Some(1), Some(5), Some(7), None].map(days_until_full), [None, None, Some(5), Some(5)]);
    }

    #[test]
    fn forecasts_full_disk_when_retention_exceeds_capacity() {
        let days_until_full = |usage: StreamSizeAndRetention, disk: &NodeUsage| {
            usage.ms_until_disk_full(disk).map(|ms| ms / DAY_MS)
        };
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
        let new_stream = |max_days: u64| StreamSizeAndRetention {
            max_age_ms: Some(max_days * DAY_MS),
            ..StreamSizeAndRetention::default()
        };
        assert_eq!(new_stream(7).ms_until_disk_full(&disk(20, None)), None);
        assert_eq!(new_stream(7).ms_until_disk_full(&disk(20, Some(3))), Some(3 * DAY_MS));
        assert_eq!(new_stream(2).ms_until_disk_full(&disk(20, Some(3))), None);
        let young_stream =
            StreamSizeAndRetention { bytes_per_node: GIB, oldest_event_age_ms: 1_000, ..new_stream(7) };
        assert_eq!(young_stream.ms_until_disk_full(&disk(20, None)), None, "a moment tells nothing");
    }
}
