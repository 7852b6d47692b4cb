//! Estimates when a group will catch up, from recent samples of its lag.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use meridian_coordination::stored::GroupId;
use parking_lot::Mutex;

/// Samples older than this are discarded.
const WINDOW: Duration = Duration::from_secs(300);
/// Samples that are closer together than this do not give a useful rate.
const LEAST: Duration = Duration::from_secs(2);
/// Maximum number of tracked groups. Exceeding it clears all samples.
const GROUPS: usize = 4096;

/// Recent lag samples per group.
#[derive(Default)]
pub struct Outlooks(Mutex<HashMap<GroupId, VecDeque<(Instant, u64)>>>);

impl Outlooks {
    /// Records a group's lag in events, and returns the estimated milliseconds until it reaches zero. Returns `None` if
    /// that is unknown or the lag is not shrinking.
    pub fn see(&self, id: &GroupId, events: u64, now: Instant) -> Option<u64> {
        let mut groups = self.0.lock();
        if groups.len() >= GROUPS && !groups.contains_key(id) {
            groups.clear();
        }
        let seen = groups.entry(id.clone()).or_default();
        while seen.pop_front_if(|(at, _)| now.saturating_duration_since(*at) > WINDOW).is_some() {}
        let first = seen.front().copied();
        if seen.back().is_none_or(|(at, _)| now.saturating_duration_since(*at) >= LEAST) {
            seen.push_back((now, events));
        }
        if events == 0 {
            return None;
        }
        let (at, before) = first.filter(|(at, _)| now.saturating_duration_since(*at) >= LEAST)?;
        let handled = before.checked_sub(events).filter(|handled| *handled > 0)?;
        let passed = now.saturating_duration_since(at).as_millis();
        u64::try_from(u128::from(events) * passed / u128::from(handled)).ok()
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{StreamId, TenantId};

    use super::*;

    #[test]
    fn a_lag_that_shrinks_has_an_end() {
        let (outlooks, begun) = (Outlooks::default(), Instant::now());
        let id = GroupId { tenant: TenantId(1), name: "billing".into(), stream: StreamId(1) };
        let see = |events, seconds| outlooks.see(&id, events, begun + Duration::from_secs(seconds));
        assert_eq!(see(1000, 0), None);
        assert_eq!(see(900, 1), None, "too soon to say");
        assert_eq!(see(500, 10), Some(10_000));
        assert_eq!(see(1200, 20), None, "it grows");
        assert_eq!(see(0, 30), None);
        assert_eq!(see(100, 1000), None, "all that was seen is old");
    }
}
