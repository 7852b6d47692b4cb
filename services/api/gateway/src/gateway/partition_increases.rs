//! Preserves key order when partitions are added to a stream. Publishes with keys wait until all nodes of the region
//! know the new partition count.
//!
//! An increase moves keys to other partitions, and nodes apply it at different times. Without the delay, an outdated
//! node could store a later event in a key's old partition.

use std::collections::HashMap;
use std::time::Duration;

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::StreamRow;
use meridian_region::Region;
use meridian_types::StreamId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// After a partition increase, the maximum time for which publishes wait for a live node whose catalog does not yet
/// have the increase.
const MAX_WAIT_FOR_LAGGING_NODE: Duration = Duration::from_secs(2);
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long after a partition increase a `Publish` that began before the increase may still be retried. Retries are
/// limited only by the client's timeout, which is assumed to be at most a day.
const MAX_PUBLISH_RETRY_DURATION: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of streams whose partition increase is cached. Increases that have not yet reached all live nodes of
/// the region do not count towards this limit.
const MAX_CACHED_PARTITION_INCREASES: usize = 16 * 1024;

/// Tracks whether the region's other nodes know of each stream's latest increase in partition count. A stream is
/// tracked only once it receives a keyed publish after the increase.
#[derive(Default)]
pub(crate) struct PartitionIncreaseTracker(Mutex<HashMap<StreamId, PartitionIncrease>>);

struct PartitionIncrease {
    partition_count: u32,
    /// The catalog revision at which this node first saw the increase.
    catalog_revision: u64,
    first_seen_at: Instant,
    is_propagated: bool,
}

impl PartitionIncreaseTracker {
    /// Waits until all live nodes of the region know how many partitions a stream has.
    pub async fn wait_until_propagated(&self, row: &StreamRow, catalog: &CatalogHandle, region: &Region) {
        let peers_have_applied = |revision| region.peers_have_catalog_revision(revision);
        while !self.check_propagated(row, catalog.state().revision(), Instant::now(), peers_have_applied) {
            tokio::time::sleep(PROPAGATION_POLL_INTERVAL).await;
        }
    }

    /// Whether all nodes know the stream's partition count. `catalog_revision` is this node's revision, and
    /// `peers_have_applied` reports whether the other nodes have reached a revision.
    fn check_propagated(
        &self,
        row: &StreamRow,
        catalog_revision: u64,
        now: Instant,
        peers_have_applied: impl Fn(u64) -> bool,
    ) -> bool {
        if row.past_partition_counts.is_empty() {
            return true;
        }
        let mut increases = self.0.lock();
        if increases.len() > MAX_CACHED_PARTITION_INCREASES {
            increases.retain(|_, increase| !increase.is_propagated);
        }
        let partition_count = row.settings.partitions;
        let new_increase = || PartitionIncrease {
            partition_count,
            catalog_revision,
            first_seen_at: now,
            is_propagated: false,
        };
        let increase = increases.entry(row.id).or_insert_with(new_increase);
        if increase.partition_count < partition_count {
            *increase = new_increase();
        }
        increase.is_propagated = increase.is_propagated
            || now >= increase.first_seen_at + MAX_WAIT_FOR_LAGGING_NODE
            || peers_have_applied(increase.catalog_revision);
        increase.is_propagated
    }

    /// Whether a publish that was sent before the stream's partition count increased may still be retried. The retry
    /// window starts when this node first sees the increase, and starts again if the node restarts.
    pub(crate) fn may_retry_predate_increase(&self, row: &StreamRow, now: Instant) -> bool {
        let increases = self.0.lock();
        increases
            .get(&row.id)
            .is_none_or(|increase| now < increase.first_seen_at + MAX_PUBLISH_RETRY_DURATION)
    }
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::StreamSettings;
    use meridian_types::{StreamName, TenantId, Timestamp};

    use super::*;

    fn stream_row(id: u64, partitions: u32, grown_from: &[u32]) -> StreamRow {
        StreamRow {
            id: StreamId(id),
            tenant: TenantId::DEFAULT,
            name: StreamName::new("orders").expect("a name"),
            settings: StreamSettings { partitions, ..StreamSettings::default() },
            created_at: Timestamp(1),
            version: 1 + grown_from.len() as u64,
            past_partition_counts: grown_from.to_vec(),
            shard_set_shards: None,
            placement: None,
        }
    }

    #[test]
    fn increase_takes_effect_after_propagation_or_timeout() {
        let (increases, now) = (PartitionIncreaseTracker::default(), Instant::now());
        let is_propagated = |row: &StreamRow, revision, now, applied_revision| {
            increases.check_propagated(row, revision, now, |required_revision| {
                applied_revision >= required_revision
            })
        };
        assert!(is_propagated(&stream_row(1, 4, &[]), 9, now, 0), "it never grew");
        let increased_stream_row = stream_row(1, 8, &[4]);
        assert!(!is_propagated(&increased_stream_row, 10, now, 9));
        // Nodes need to apply only the catalog change that increased the partition count, not later changes.
        assert!(!is_propagated(&increased_stream_row, 12, now, 9));
        assert!(is_propagated(&increased_stream_row, 12, now, 10));
        assert!(is_propagated(&increased_stream_row, 13, now, 0), "it stays so");
        let twice_increased_row = stream_row(1, 9, &[4, 8]);
        assert!(!is_propagated(&twice_increased_row, 14, now, 13));
        assert!(!is_propagated(&twice_increased_row, 14, now + MAX_WAIT_FOR_LAGGING_NODE / 2, 13));
        assert!(
            is_propagated(&twice_increased_row, 14, now + MAX_WAIT_FOR_LAGGING_NODE, 13),
            "one node alone holds nobody up"
        );
        // A stale stream row, with an earlier partition count, does not restart the wait for the increase to
        // propagate.
        assert!(is_propagated(&increased_stream_row, 14, now, 13));
    }

    #[test]
    fn retry_window_restarts_with_each_increase() {
        let (increases, now) = (PartitionIncreaseTracker::default(), Instant::now());
        let observe_increase = |row: &StreamRow, now| increases.check_propagated(row, 1, now, |_| true);
        let (increased_once, increased_twice) = (stream_row(1, 8, &[4]), stream_row(1, 9, &[4, 8]));
        assert!(increases.may_retry_predate_increase(&increased_once, now), "not met yet");
        observe_increase(&increased_once, now);
        let retry_window_end = now + MAX_PUBLISH_RETRY_DURATION;
        assert!(
            increases
                .may_retry_predate_increase(&increased_once, retry_window_end - PROPAGATION_POLL_INTERVAL)
                && !increases.may_retry_predate_increase(&increased_once, retry_window_end)
        );
        observe_increase(&increased_twice, retry_window_end);
        assert!(increases.may_retry_predate_increase(&increased_twice, retry_window_end));
        assert!(
            !increases
                .may_retry_predate_increase(&increased_twice, retry_window_end + MAX_PUBLISH_RETRY_DURATION)
        );
    }

    #[test]
    fn evicts_propagated_increases_when_cache_is_full() {
        let (increases, now) = (PartitionIncreaseTracker::default(), Instant::now());
        assert!(!increases.check_propagated(&stream_row(0, 8, &[4]), 1, now, |_| false));
        for id in 1..10 * MAX_CACHED_PARTITION_INCREASES as u64 {
            assert!(increases.check_propagated(&stream_row(id, 8, &[4]), 1, now, |_| true));
        }
        let entries = increases.0.lock();
        assert!(
            entries.len() <= MAX_CACHED_PARTITION_INCREASES + 1 && entries.contains_key(&StreamId(0)),
            "{}",
            entries.len()
        );
    }
}
