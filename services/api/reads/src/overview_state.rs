//! Holds a node's in-memory data for the cluster overview: data about the node and its region, and the last status
//! report of every region.

use std::collections::BTreeMap;

use meridian_types::{Clock as _, RegionId, ShardId, SteadyClock, Timestamp};
use meridian_wire::v1::RegionWord;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::sole_copy_survey::ShardSurvey;
use meridian_overview::{
    DiskSamples, IngestSamples, RegionHistory, RegionStatusCache, StallTracker, StatusQuery,
};

/// The samples and cached region statuses behind the cluster overview.
#[derive(Debug, Default)]
pub struct OverviewState {
    clock: SteadyClock,
    /// Samples of the traffic into this node's shards.
    pub ingest_samples: Mutex<IngestSamples>,
    /// Samples of this node's disk usage.
    pub disk_samples: Mutex<DiskSamples>,
    /// The last 24 hours of this region's history.
    pub history: Mutex<RegionHistory>,
    /// The transactions that stall this region's readers.
    pub stall_tracker: Mutex<StallTracker>,
    /// The last count of the sole copies in each shard that this node leads.
    pub(crate) shard_surveys: Mutex<BTreeMap<ShardId, ShardSurvey>>,
    region_caches: Mutex<BTreeMap<RegionId, RegionStatusCache>>,
    status_received: watch::Sender<()>,
}

impl OverviewState {
    /// Returns the current time from the [`SteadyClock`].
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns the status query to send to `region`, if its [`RegionStatusCache`] needs one.
    pub fn begin_query(&self, region: RegionId) -> Option<StatusQuery> {
        self.region_caches.lock().entry(region).or_default().start_query(self.now())
    }

    /// Stores the result of a status query and wakes the waiters.
    pub fn record_response(&self, region: RegionId, response: Result<RegionWord, String>) {
        self.region_caches.lock().entry(region).or_default().finish_query(self.now(), response);
        self.status_received.send_replace(());
    }

    /// Waits for the response to an in-flight status query to `region`. Returns at once if the region's
    /// [`RegionStatusCache`] says not to wait.
    pub async fn wait_for_status_response(&self, region: RegionId) {
        let should_keep_waiting = || {
            self.region_caches
                .lock()
                .get(&region)
                .is_some_and(|cache| cache.should_wait_for_query(self.now()))
        };
        // Ignore the result. The wait fails only if the channel's sender is dropped, and `self` owns the sender.
        let _ = self.status_received.subscribe().wait_for(|()| !should_keep_waiting()).await;
    }

    /// Returns the last cached status report of `region`, with its samples after `after_ms`, and the current error from
    /// querying that region.
    pub fn cached_status(&self, region: RegionId, after_ms: u64) -> (Option<RegionWord>, String) {
        self.region_caches.lock().entry(region).or_default().snapshot(self.now(), after_ms)
    }
}
