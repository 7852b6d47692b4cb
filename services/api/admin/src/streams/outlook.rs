//! Forecasts whether a disk will fill up before retention drops any of a stream's events.
//!
//! The forecast assumes that current rates continue. It is advisory and never causes a request to be rejected.

use futures::future::join_all;
use meridian_metadata::catalog::StreamRow;
use meridian_types::Timestamp;
use meridian_wire::v1::NodeUsage;

use crate::admin::Admin;
use crate::operate::overview::own_region::word_of;

/// Minimum age of a stream's data for estimating its growth rate.
const RATE_NEEDS_MS: u64 = 60_000;
/// How far ahead the forecast looks for streams with unlimited retention.
const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// A stream's current size and age, with its retention limits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Kept {
    /// Bytes stored on one node.
    pub bytes: u64,
    /// Age of the oldest event.
    pub age_ms: u64,
    /// `None` if events never expire.
    pub most_ms: Option<u64>,
    /// Size limit per node. `None` if unlimited.
    pub most_bytes: Option<u64>,
}

impl Kept {
    /// Estimates how long the stream takes to grow by `bytes`. Returns `None` if its rate is unknown.
    fn grows_by(&self, bytes: u64) -> Option<u64> {
        if self.bytes == 0 || self.age_ms < RATE_NEEDS_MS {
            return None;
        }
        let passes = u128::from(bytes) * u128::from(self.age_ms) / u128::from(self.bytes);
        Some(u64::try_from(passes).unwrap_or(u64::MAX))
    }

    /// Estimates the time until `disk` is full. Returns `None` if it does not fill or retention drops events first.
    fn fills(&self, disk: &NodeUsage) -> Option<u64> {
        // A disk in steady state is not filling now, but it will once retention is extended.
        let full = [disk.full_in_ms, self.grows_by(disk.disk_free_bytes)].into_iter().flatten().min()?;
        let by_age = self.most_ms.map(|most| most.saturating_sub(self.age_ms));
        let more = self.most_bytes.map(|most| most.saturating_sub(self.bytes));
        let by_size = more.map(|more| self.grows_by(more).unwrap_or(0));
        let goes = [by_age, by_size].into_iter().flatten().min().unwrap_or(YEAR_MS);
        (full < goes).then_some(full)
    }
}

/// Returns the time at which a disk in this region fills up, if that is before retention drops any events. `usage`
/// covers the whole stream, as if it were on one node.
pub(super) async fn disk_full_at(
    admin: &Admin,
    kept: Kept,
    stream: &StreamRow,
    now: Timestamp,
) -> Option<u64> {
    let home = admin.me().region.as_str();
    let nodes = admin.node_rows().into_iter().filter(|node| node.region == home);
    let words = join_all(nodes.map(|node| async move { word_of(admin, &node).await })).await;
    let placement = admin.region().placement();
    let shards =
        admin.reads().shards_of_stream(stream).into_iter().filter_map(|shard| placement.shard(shard));
    let (nodes, replicas) = (words.len(), shards.map(|row| row.members.len()).max().unwrap_or(1));
    let on_each = |bytes: u64| bytes / nodes.max(1) as u64 * replicas.min(nodes) as u64;
    let kept = Kept { bytes: on_each(kept.bytes), most_bytes: kept.most_bytes.map(on_each), ..kept };
    let disks = words.into_iter().filter_map(|word| word?.usage);
    let full = disks.filter_map(|disk| kept.fills(&disk)).min()?;
    Some(now.0.saturating_add(full))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3_600_000;
    const GIB: u64 = 1 << 30;

    fn disk(free: u64, full_in_days: Option<u64>) -> NodeUsage {
        let full_in_ms = full_in_days.map(|days| days * DAY);
        NodeUsage { disk_free_bytes: free * GIB, full_in_ms, ..NodeUsage::default() }
    }

    /// Returns the usage of a stream that received 10 GiB in the last ten days.
    fn kept(most_days: Option<u64>, most_gib: Option<u64>) -> Kept {
        let (most_ms, most_bytes) = (most_days.map(|days| days * DAY), most_gib.map(|gib| gib * GIB));
        Kept { bytes: 10 * GIB, age_ms: 10 * DAY, most_ms, most_bytes }
    }

    #[test]
    fn retention_that_is_longer_than_the_disk_allows_is_known_by_its_day() {
        let days = |kept: Kept, disk: &NodeUsage| kept.fills(disk).map(|ms| ms / DAY);
        // Steady state: with ten days of retention, disk usage is constant.
        let steady = disk(20, None);
        assert_eq!(days(kept(Some(10), None), &steady), None);
        assert_eq!(days(kept(Some(29), None), &steady), None);
        assert_eq!(days(kept(Some(31), None), &steady), Some(20));
        assert_eq!(days(kept(None, None), &steady), Some(20), "for ever");
        assert_eq!(days(kept(None, None), &disk(1_000, None)), None, "in years");
        // Other streams grow, too.
        let fills = disk(20, Some(5));
        assert_eq!(days(kept(Some(31), None), &fills), Some(5));
        assert_eq!(days(kept(Some(12), None), &fills), None, "something goes before");
        // A size limit also bounds growth.
        assert_eq!(days(kept(Some(31), Some(15)), &steady), None);
        assert_eq!(days(kept(None, Some(40)), &steady), Some(20));
    }

    #[test]
    fn of_a_new_stream_only_the_disk_tells() {
        let new = |most_days: u64| Kept { most_ms: Some(most_days * DAY), ..Kept::default() };
        assert_eq!(new(7).fills(&disk(20, None)), None);
        assert_eq!(new(7).fills(&disk(20, Some(3))), Some(3 * DAY));
        assert_eq!(new(2).fills(&disk(20, Some(3))), None);
        let young = Kept { bytes: GIB, age_ms: 1_000, ..new(7) };
        assert_eq!(young.fills(&disk(20, None)), None, "a moment tells nothing");
    }
}
