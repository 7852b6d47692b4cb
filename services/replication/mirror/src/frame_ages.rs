//! Estimates the age of a shard's frames without trusting their timestamps.
//!
//! A frame carries its writer's time, and after a clock correction that can be an hour off in either direction. This
//! module therefore records on a monotonic clock when the log was observed to grow. A frame arrived between two
//! observations, and its timestamp only picks a point in that interval. For frames older than the first observation
//! only the timestamp is available; if that is impossible, the age is unknown.

use std::collections::VecDeque;
use std::time::Duration;

use meridian_types::{Seq, Timestamp};

/// Beyond this many observations, two are merged, so older ages are less precise.
const KEPT: usize = 64;
/// The clock skew between regions beyond which a frame's timestamp is not trusted.
const APART_MS: u64 = 1_000;

/// Observations of a log's growth, from which frame ages are estimated.
#[derive(Clone, Debug, Default)]
pub struct FrameAges {
    observations: VecDeque<Observation>,
    last: Option<Timestamp>,
}

/// The frames that arrived between two observations.
#[derive(Clone, Copy, Debug)]
struct Observation {
    through: Seq,
    /// The time of the preceding observation, when the frames were absent. `None` for the first observation.
    after: Option<Timestamp>,
    /// The time when the frames were first observed.
    by: Timestamp,
}

impl FrameAges {
    /// Records that the log ends at `end`. `now` must come from a monotonic clock.
    pub fn seen(&mut self, end: Seq, now: Timestamp) {
        if self.observations.back().map_or(Seq::ZERO, |observation| observation.through) < end {
            self.observations.push_back(Observation { through: end, after: self.last, by: now });
            if self.observations.len() > KEPT {
                self.thin_out(now);
            }
        }
        self.last = Some(now);
    }

    /// Merges the two observations that are closest relative to their age. The first one is never merged.
    fn thin_out(&mut self, now: Timestamp) {
        let cost = |at: &usize| {
            let (first, last) = (self.observations[*at], self.observations[*at + 1]);
            let width = last.by.0.saturating_sub(first.after.unwrap_or(first.by).0);
            width.saturating_mul(1_000) / (now.0.saturating_sub(last.by.0) + 1_000)
        };
        let Some(at) = (1..self.observations.len() - 1).min_by_key(cost) else { return };
        if let Some(first) = self.observations.remove(at) {
            self.observations[at].after = first.after;
        }
    }

    /// Returns the log's end at the first observation, or `None` if there has been none.
    pub fn found(&self) -> Option<Seq> {
        self.last?;
        let first = self.observations.front().filter(|observation| observation.after.is_none());
        Some(first.map_or(Seq::ZERO, |observation| observation.through))
    }

    /// Returns the age of frame `seq`, whose own timestamp is `written_at`, or `None` if it is unknown.
    pub fn age(&self, seq: Seq, written: Timestamp, now: Timestamp) -> Option<Duration> {
        let told = now.0.checked_sub(written.0);
        let at = self.observations.partition_point(|observation| observation.through < seq);
        let since = |then: Timestamp| now.0.saturating_sub(then.0);
        let (least, most) = match self.observations.get(at) {
            Some(observation) => (since(observation.by), observation.after.map(since)),
            // The frame arrived after the last observation.
            None => (0, self.last.map(since)),
        };
        let age = match most {
            Some(most) => told.unwrap_or(0).clamp(least, most.max(least)),
            None if now.0 + APART_MS >= written.0 + least => told.unwrap_or(0).max(least),
            None => return None,
        };
        Some(Duration::from_millis(age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// Observes once per second a log that grows by one frame per second.
    fn growing(ages: &mut FrameAges, from: u64, to: u64) {
        for now in (from..=to).step_by(1_000) {
            ages.seen(Seq(now / 1_000), Timestamp(now));
        }
    }

    fn age(ages: &FrameAges, seq: u64, written: u64, now: u64) -> Option<u64> {
        ages.age(Seq(seq), Timestamp(written), Timestamp(now)).map(|age| age.as_millis() as u64)
    }

    #[test]
    fn what_came_since_has_its_age_whatever_its_clock_says() {
        let mut ages = FrameAges::default();
        growing(&mut ages, 10 * HOUR, 10 * HOUR + 60_000);
        let (seq, now) = (10 * 3_600 + 50, 10 * HOUR + 60_000);
        // The frame was present at 50 s and absent at 49 s.
        assert_eq!(
            age(&ages, seq, 10 * HOUR + 49_600, now),
            Some(10_400),
            "its clock is right, and more exact"
        );
        assert_eq!(age(&ages, seq, 11 * HOUR, now), Some(10_000), "its clock was put back since");
        assert_eq!(age(&ages, seq, 9 * HOUR, now), Some(11_000), "its clock was put forward since");
    }

    #[test]
    fn what_was_there_has_the_age_that_it_says_or_none() {
        let mut ages = FrameAges::default();
        assert_eq!(ages.found(), None);
        ages.seen(Seq(7), Timestamp(10 * HOUR));
        assert_eq!(ages.found(), Some(Seq(7)));
        let now = 10 * HOUR + 5_000;
        assert_eq!(age(&ages, 3, 8 * HOUR, now), Some(2 * HOUR + 5_000));
        assert_eq!(age(&ages, 3, 10 * HOUR + 300, now), Some(5_000), "clocks are never quite the same");
        assert_eq!(age(&ages, 3, 11 * HOUR, now), None, "it cannot come from the future");
    }

    #[test]
    fn a_log_that_was_empty_has_no_frames_of_before() {
        let mut ages = FrameAges::default();
        ages.seen(Seq::ZERO, Timestamp(HOUR));
        ages.seen(Seq(1), Timestamp(HOUR + 1_000));
        assert_eq!(ages.found(), Some(Seq::ZERO));
        assert_eq!(age(&ages, 1, 5 * HOUR, HOUR + 9_000), Some(8_000));
    }

    #[test]
    fn one_that_nobody_has_seen_yet_is_younger_than_the_last_look() {
        let mut ages = FrameAges::default();
        ages.seen(Seq(4), Timestamp(HOUR));
        assert_eq!(age(&ages, 5, 0, HOUR + 700), Some(700));
        assert_eq!(
            age(&FrameAges::default(), 5, HOUR, HOUR + 700),
            Some(700),
            "nobody has looked: its word counts"
        );
    }

    #[test]
    fn few_looks_are_kept_and_old_ages_stay_within_them() {
        let mut ages = FrameAges::default();
        growing(&mut ages, 0, 100 * HOUR);
        assert!(ages.observations.len() <= KEPT);
        let now = 100 * HOUR;
        for seconds in [1, 10, 100, 1_000, 10_000, 100_000] {
            let written = now - seconds * 1_000;
            assert_eq!(age(&ages, written / 1_000, written, now), Some(seconds * 1_000));
        }
        // The estimate is still roughly right with a timestamp that is a day off.
        let old = age(&ages, (now - 10 * HOUR) / 1_000, now + 24 * HOUR, now).unwrap();
        assert!((5 * HOUR..=10 * HOUR).contains(&old), "{old}");
    }
}
