//! Limits how often a connection is sent to other brokers, so that a client that cannot use them is still served here.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::Lane;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::{Broker, Caller};

/// How long a client that returns from its first redirect is served. It may need the leader to confirm
/// OFFSET_OUT_OF_RANGE. The time is short because librdkafka follows only the second redirect to a restarted broker.
pub(crate) const MIN_REDIRECT_BACKOFF: Duration = Duration::from_secs(2);
const MAX_REDIRECT_BACKOFF: Duration = Duration::from_secs(60);
/// A client that stays away for this long has used the replica, so its backoff starts again.
const REDIRECT_TTL: Duration = Duration::from_secs(240);
/// A node without a quorum sends a client to the other zones for this long, and then serves it for as long.
pub(crate) const OTHER_ZONES_PERIOD: Duration = Duration::from_secs(5);

/// This node does not know which of the brokers are running or coordinate a group, so a client that asks again gets others.
pub(crate) fn shuffled_brokers_of_lost_zones(caller: &impl Caller) -> Vec<Broker> {
    let mut brokers = caller.brokers_of_lost_zones();
    brokers.sort_by_cached_key(|_| rand::random::<u32>());
    brokers
}

struct ReplicaRedirect {
    sent_at: Instant,
    returned_at: Option<Instant>,
    backoff: Duration,
}

/// The recent redirects of one connection.
#[derive(Default)]
pub(crate) struct RecentRedirects {
    to_replicas: Mutex<BTreeMap<Lane, ReplicaRedirect>>,
    to_other_zones_since: Mutex<Option<Instant>>,
}

impl RecentRedirects {
    pub fn remove_expired(&self) {
        self.to_replicas.lock().retain(|_, redirect| redirect.sent_at.elapsed() < REDIRECT_TTL);
    }

    /// Records a fetch of `lane`, and returns whether it may be redirected.
    pub fn may_redirect_fetch(&self, lane: Lane) -> bool {
        let mut redirects = self.to_replicas.lock();
        redirects
            .get_mut(&lane)
            .is_none_or(|last| last.returned_at.get_or_insert_with(Instant::now).elapsed() >= last.backoff)
    }

    pub fn record_redirect(&self, lane: Lane) {
        let mut redirects = self.to_replicas.lock();
        let backoff = redirects
            .get(&lane)
            .map_or(MIN_REDIRECT_BACKOFF, |last| MAX_REDIRECT_BACKOFF.min(last.backoff * 2));
        redirects.insert(lane, ReplicaRedirect { sent_at: Instant::now(), returned_at: None, backoff });
    }

    /// Whether a node without a quorum should send the client away now. The node cannot tell whether it is cut off, or
    /// has the last readable replicas, so it alternates.
    pub fn try_other_zones(&self) -> bool {
        let mut since = self.to_other_zones_since.lock();
        since.take_if(|start| start.elapsed() >= OTHER_ZONES_PERIOD * 2);
        since.get_or_insert_with(Instant::now).elapsed() < OTHER_ZONES_PERIOD
    }
}
