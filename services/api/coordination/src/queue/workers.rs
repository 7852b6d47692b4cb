//! Remembers which workers have polled a queue recently. Workers have no sessions, and hold no lease between two jobs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_types::murmur2;

/// A worker counts as present for this long after its last poll. A waiting worker polls every second.
const WORKER_PRESENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of workers whose polls are tracked. Further workers are counted only while they hold a lease.
const MAX_TRACKED_WORKERS: usize = 1000;

/// The time of each worker's last poll. Keyed by a hash of the worker's key, so that memory use stays small.
#[derive(Debug, Default)]
pub(super) struct RecentWorkers(BTreeMap<u32, Instant>);

impl RecentWorkers {
    pub fn record_poll(&mut self, worker: &str, now: Instant) {
        let hash = murmur2(worker.as_bytes());
        if !self.0.contains_key(&hash) {
            self.0.retain(|_, polled_at| has_polled_recently(*polled_at, now));
            if self.0.len() >= MAX_TRACKED_WORKERS {
                return;
            }
        }
        self.0.insert(hash, now);
    }

    /// Counts the workers that have polled recently or are among `lease_holders`.
    pub fn count<'a>(&self, lease_holders: impl Iterator<Item = &'a str>, now: Instant) -> usize {
        let has_polled = |worker: &str| {
            self.0
                .get(&murmur2(worker.as_bytes()))
                .is_some_and(|polled_at| has_polled_recently(*polled_at, now))
        };
        self.0.values().filter(|polled_at| has_polled_recently(**polled_at, now)).count()
            + lease_holders.filter(|worker| !has_polled(worker)).count()
    }
}

fn has_polled_recently(polled_at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(polled_at) < WORKER_PRESENCE_TIMEOUT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_recent_pollers_and_lease_holders_once() {
        let (mut workers, start) = (RecentWorkers::default(), Instant::now());
        for worker in ["idle", "busy", "idle"] {
            workers.record_poll(worker, start);
        }
        assert_eq!(workers.count(["busy"].into_iter(), start), 2);
        assert_eq!(workers.count(["busy"].into_iter(), start + WORKER_PRESENCE_TIMEOUT), 1);
    }

    #[test]
    fn tracks_a_limited_number_of_workers() {
        let (mut workers, start) = (RecentWorkers::default(), Instant::now());
        for number in 0..2 * MAX_TRACKED_WORKERS {
            workers.record_poll(&number.to_string(), start);
        }
        assert_eq!(workers.0.len(), MAX_TRACKED_WORKERS);
        workers.record_poll("later", start + WORKER_PRESENCE_TIMEOUT);
        assert_eq!(workers.0.len(), 1);
    }
}
