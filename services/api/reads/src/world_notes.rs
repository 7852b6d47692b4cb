//! The data that a node collects for the cluster overview: about itself, about its region, and the status reports of
//! all regions.

use std::collections::BTreeMap;

use meridian_types::{Clock as _, RegionId, SteadyClock, Timestamp};
use meridian_wire::v1::RegionWord;
use parking_lot::Mutex;
use tokio::sync::watch;

use meridian_overview::{ArrivalLooks, DiskLooks, Ear, Question, RegionHistory, Stalls};

/// The samples and cached region statuses behind the cluster overview.
#[derive(Debug, Default)]
pub struct WorldNotes {
    clock: SteadyClock,
    /// Samples of the traffic into this node's shards.
    pub arrivals: Mutex<ArrivalLooks>,
    /// Samples of this node's disk usage.
    pub disk: Mutex<DiskLooks>,
    /// The last hour of this region's history.
    pub history: Mutex<RegionHistory>,
    /// The transactions that stall this region's readers.
    pub stalls: Mutex<Stalls>,
    ears: Mutex<BTreeMap<RegionId, Ear>>,
    heard: watch::Sender<()>,
}

impl WorldNotes {
    /// The steady clock's time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns the status query to send to `region`, if its [`RegionStatusCache`] needs one.
    pub fn ask(&self, region: RegionId) -> Option<Question> {
        self.ears.lock().entry(region).or_default().ask(self.now())
    }

    /// Stores the result of a status query and wakes the waiters.
    pub fn hear(&self, region: RegionId, answer: Result<RegionWord, String>) {
        self.ears.lock().entry(region).or_default().hear(self.now(), answer);
        self.heard.send_replace(());
    }

    /// Waits for the response to an in-flight status query, if there is one worth waiting for.
    pub async fn until_heard(&self, region: RegionId) {
        let is_awaited = || self.ears.lock().get(&region).is_some_and(|ear| ear.is_awaited(self.now()));
        // This cannot fail, because `self` owns the sender.
        let _ = self.heard.subscribe().wait_for(|()| !is_awaited()).await;
    }

    /// Returns the status of `region` from its [`RegionStatusCache`].
    pub fn told(&self, region: RegionId, after_ms: u64) -> (Option<RegionWord>, String) {
        self.ears.lock().entry(region).or_default().told(self.now(), after_ms)
    }
}
