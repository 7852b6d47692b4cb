//! Caches the last status report of a region, and limits queries to one per second regardless of the number of callers.

use meridian_types::{NodeId, Timestamp};
use meridian_wire::v1::RegionWord;

use super::history::RegionHistory;

/// Minimum time between two status queries to the same region.
const QUERY_INTERVAL_MS: u64 = 1_000;
/// A query still in flight after this long is considered abandoned by its caller.
const QUERY_TIMEOUT_MS: u64 = 10_000;
/// After a region fails to respond, callers do not wait for that region for this many milliseconds.
const FAILURE_BACKOFF_MS: u64 = 5_000;

/// The parameters of a status query to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusQuery {
    /// The time of the newest cached history sample.
    pub newest_cached_sample_ms: u64,
    pub last_responder: Option<NodeId>,
}

/// The cached status and history of one region.
#[derive(Debug, Default)]
pub struct RegionStatusCache {
    /// The region's last status report and its arrival time. The report's samples have been moved to `history`.
    last_status: Option<(Timestamp, RegionWord)>,
    /// The latest failure since the last report, and when it happened.
    last_error: Option<(Timestamp, String)>,
    last_queried_at: Option<Timestamp>,
    is_query_in_flight: bool,
    history: RegionHistory,
}

impl RegionStatusCache {
    /// Returns the query that the caller must now send, or `None` if one is in flight or was sent recently.
    pub fn start_query(&mut self, now: Timestamp) -> Option<StatusQuery> {
        let elapsed_ms = self.last_queried_at.map(|queried_at| now.0.saturating_sub(queried_at.0));
        if elapsed_ms.is_some_and(|elapsed_ms| {
            elapsed_ms < if self.is_query_in_flight { QUERY_TIMEOUT_MS } else { QUERY_INTERVAL_MS }
        }) {
            return None;
        }
        (self.last_queried_at, self.is_query_in_flight) = (Some(now), true);
        let last_responder =
            self.last_status.as_ref().map(|(_, status)| NodeId(status.node)).filter(|node| node.0 > 0);
        Some(StatusQuery { newest_cached_sample_ms: self.history.newest_sample_ms(), last_responder })
    }

    /// Returns whether a caller should wait for a status query: one is in flight, and no query has failed in the last
    /// `FAILURE_BACKOFF_MS`.
    pub fn should_wait_for_query(&self, now: Timestamp) -> bool {
        let failed_recently = self
            .last_error
            .as_ref()
            .is_some_and(|(recorded_at, _)| now.0.saturating_sub(recorded_at.0) < FAILURE_BACKOFF_MS);
        self.is_query_in_flight && !failed_recently
    }

    /// Records the result of a query.
    pub fn finish_query(&mut self, now: Timestamp, result: Result<RegionWord, String>) {
        self.is_query_in_flight = false;
        match result {
            Ok(mut status) => {
                self.history.take_samples_from(&mut status);
                self.last_status = Some((now, status));
                self.last_error = None;
            }
            Err(error) => self.last_error = Some((now, error)),
        }
    }

    /// Returns the region's last report and the current error, which is empty if the region is reachable. The report
    /// includes its current age and the history samples taken after `after_ms`.
    pub fn snapshot(&self, now: Timestamp, after_ms: u64) -> (Option<RegionWord>, String) {
        let status = self.last_status.as_ref().map(|(recorded_at, status)| {
            let mut status = status.clone();
            self.history.attach_samples_after(after_ms, &mut status);
            if let Some(region) = &mut status.region {
                let age_ms = region.age_ms.unwrap_or(0).saturating_add(now.0.saturating_sub(recorded_at.0));
                region.age_ms = Some(age_ms);
            }
            status
        });
        let error = match &self.last_error {
            Some((_, error)) => error.clone(),
            None if status.is_none() => "no response yet".to_owned(),
            None => String::new(),
        };
        (status, error)
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{RegionSample, WorldRegion};

    use super::*;

    const AT_MS: fn(u64) -> Timestamp = |ms| Timestamp(1_000_000 + ms);

    fn status(at_ms: u64) -> RegionWord {
        let history = vec![RegionSample { at_ms, ..RegionSample::default() }];
        let region = WorldRegion { age_ms: Some(20), history, ..WorldRegion::default() };
        RegionWord { node: 3, region: Some(region), ..RegionWord::default() }
    }

    #[test]
    fn queries_at_most_once_per_second() {
        let mut cache = RegionStatusCache::default();
        let first_query = StatusQuery { newest_cached_sample_ms: 0, last_responder: None };
        assert_eq!((cache.start_query(AT_MS(0)), cache.start_query(AT_MS(1))), (Some(first_query), None));
        assert!(cache.should_wait_for_query(AT_MS(1)));
        assert_eq!(cache.start_query(AT_MS(5_000)), None, "it is still under way");
        cache.finish_query(AT_MS(5_100), Ok(status(70)));
        assert!(!cache.should_wait_for_query(AT_MS(5_100)));
        let next_query = StatusQuery { newest_cached_sample_ms: 70, last_responder: Some(NodeId(3)) };
        assert_eq!(cache.start_query(AT_MS(5_200)), Some(next_query), "and not what is known already");
        cache.finish_query(AT_MS(5_300), Ok(status(80)));
        assert_eq!(
            (cache.start_query(AT_MS(6_199)), cache.start_query(AT_MS(6_200)).is_some()),
            (None, true)
        );
        assert_eq!(
            (cache.start_query(AT_MS(16_199)), cache.start_query(AT_MS(16_200)).is_some()),
            (None, true),
            "the previous query was abandoned"
        );
    }

    #[test]
    fn retains_last_status_of_unreachable_region() {
        let mut cache = RegionStatusCache::default();
        assert_eq!(cache.snapshot(AT_MS(0), 0), (None, "no response yet".to_owned()));
        cache.start_query(AT_MS(0));
        cache.finish_query(AT_MS(100), Ok(status(70)));
        cache.start_query(AT_MS(1_000));
        assert!(cache.should_wait_for_query(AT_MS(1_000)));
        cache.finish_query(AT_MS(3_000), Err("refused".into()));
        let (stale_status, error) = cache.snapshot(AT_MS(60_100), 0);
        let region = stale_status.unwrap().region.unwrap();
        assert_eq!((region.age_ms, region.history.len(), error.as_str()), (Some(60_020), 1, "refused"));
        assert_eq!(cache.snapshot(AT_MS(60_100), 70).0.unwrap().region.unwrap().history, []);

        cache.start_query(AT_MS(4_000));
        assert!(!cache.should_wait_for_query(AT_MS(4_000)), "nobody waits for it each time");
        assert!(cache.should_wait_for_query(AT_MS(8_000)), "but it may be back by now");
        cache.finish_query(AT_MS(8_100), Ok(status(80)));
        assert_eq!(cache.snapshot(AT_MS(8_100), 0).1, "");
    }
}
