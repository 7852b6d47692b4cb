//! What a node notes for the view of the whole cluster: of itself, of its region, and what it heard of all regions.

use std::collections::BTreeMap;

use meridian_types::{Clock as _, RegionId, SteadyClock, Timestamp};
use meridian_wire::v1::RegionWord;
use parking_lot::Mutex;
use tokio::sync::watch;

use meridian_overview::{ArrivalLooks, DiskLooks, Ear, Question, RegionHistory, Stalls};

/// See the module.
#[derive(Debug, Default)]
pub struct WorldNotes {
    clock: SteadyClock,
    /// What this node's shards took in.
    pub arrivals: Mutex<ArrivalLooks>,
    /// How full its disk was.
    pub disk: Mutex<DiskLooks>,
    /// The last hour of its region.
    pub history: Mutex<RegionHistory>,
    /// The transactions that stall its region's readers.
    pub stalls: Mutex<Stalls>,
    ears: Mutex<BTreeMap<RegionId, Ear>>,
    heard: watch::Sender<()>,
}

impl WorldNotes {
    /// The steady clock's time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// See [`Ear::ask`].
    pub fn ask(&self, region: RegionId) -> Option<Question> {
        self.ears.lock().entry(region).or_default().ask(self.now())
    }

    /// Takes what a question came to.
    pub fn hear(&self, region: RegionId, answer: Result<RegionWord, String>) {
        self.ears.lock().entry(region).or_default().hear(self.now(), answer);
        self.heard.send_replace(());
    }

    /// Waits for an answer that is under way, if one is that is worth it.
    pub async fn until_heard(&self, region: RegionId) {
        let is_awaited = || self.ears.lock().get(&region).is_some_and(|ear| ear.is_awaited(self.now()));
        // It cannot fail: the sender lives as long as this.
        let _ = self.heard.subscribe().wait_for(|()| !is_awaited()).await;
    }

    /// See [`Ear::told`].
    pub fn told(&self, region: RegionId, after_ms: u64) -> (Option<RegionWord>, String) {
        self.ears.lock().entry(region).or_default().told(self.now(), after_ms)
    }
}
