//! Estimates when a group will catch up, from recent samples of its lag.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use meridian_coordination::stored::GroupId;
use parking_lot::Mutex;

/// Lag samples older than this are discarded.
const LAG_SAMPLE_WINDOW: Duration = Duration::from_secs(300);
/// Minimum time between two lag samples. Closer samples do not give a useful catch-up rate.
const MIN_LAG_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of tracked groups. Exceeding it clears all samples.
const MAX_TRACKED_GROUPS: usize = 4096;

/// Recent lag samples per group.
#[derive(Default)]
pub struct CatchUpEstimator(Mutex<HashMap<GroupId, VecDeque<(Instant, u64)>>>);

impl CatchUpEstimator {
    /// Records a group's lag in events, and returns the estimated milliseconds until it reaches zero. Returns `None` if
    /// that is unknown or the lag is not shrinking.
    pub fn record_lag_and_estimate_ms(&self, id: &GroupId, lag_events: u64, now: Instant) -> Option<u64> {
        let mut samples_by_group = self.0.lock();
        if samples_by_group.len() >= MAX_TRACKED_GROUPS && !samples_by_group.contains_key(id) {
            samples_by_group.clear();
        }
        let samples = samples_by_group.entry(id.clone()).or_default();
        while samples
            .pop_front_if(|(sampled_at, _)| now.saturating_duration_since(*sampled_at) > LAG_SAMPLE_WINDOW)
            .is_some()
        {}
        let oldest_sample = samples.front().copied();
        if samples.back().is_none_or(|(sampled_at, _)| {
            now.saturating_duration_since(*sampled_at) >= MIN_LAG_SAMPLE_INTERVAL
        }) {
            samples.push_back((now, lag_events));
        }
        if lag_events == 0 {
            return None;
        }
        let (sampled_at, previous_lag) = oldest_sample.filter(|(sampled_at, _)| {
            now.saturating_duration_since(*sampled_at) >= MIN_LAG_SAMPLE_INTERVAL
        })?;
        let lag_reduction =
            previous_lag.checked_sub(lag_events).filter(|lag_reduction| *lag_reduction > 0)?;
        let elapsed_ms = now.saturating_duration_since(sampled_at).as_millis();
        u64::try_from(u128::from(lag_events) * elapsed_ms / u128::from(lag_reduction)).ok()
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{StreamId, TenantId};

    use super::*;

    #[test]
    fn estimates_catch_up_only_for_shrinking_lag() {
        let (estimator, start) = (CatchUpEstimator::default(), Instant::now());
        let id = GroupId { tenant: TenantId(1), name: "billing".into(), stream: StreamId(1) };
        let observe_lag = |lag, seconds| {
            estimator.record_lag_and_estimate_ms(&id, lag, start + Duration::from_secs(seconds))
        };
        assert_eq!(observe_lag(1000, 0), None);
        assert_eq!(observe_lag(900, 1), None, "too soon to say");
        assert_eq!(observe_lag(500, 10), Some(10_000));
        assert_eq!(observe_lag(1200, 20), None, "it grows");
        assert_eq!(observe_lag(0, 30), None);
        assert_eq!(observe_lag(100, 1000), None, "all that was seen is old");
    }
}
