//! How old a shard's frames are, whatever the clocks say.
//!
//! Frames carry the time of whoever wrote them, and clocks are corrected: by them a frame may come from the future for an hour, or
//! be an hour old when it was just written. So it is noted when a log was seen to have grown, on a clock that only goes forward.
//! A frame came between two observations; its own time says where between them. Of what was there at the first observation its own time is all
//! there is, and where even that cannot be, its age is not known. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use meridian_types::{Seq, Timestamp};

/// The most observations that are kept. Beyond that two become one: an age is as exact as it is young.
const KEPT: usize = 64;
/// How far two regions' clocks may be apart before a frame's own time means nothing, in milliseconds.
const APART_MS: u64 = 1_000;

/// See the module.
#[derive(Clone, Debug, Default)]
pub struct FrameAges {
    observations: VecDeque<Observation>,
    last: Option<Timestamp>,
}

/// Frames that came between two observations.
#[derive(Clone, Copy, Debug)]
struct Observation {
    /// The last of them.
    through: Seq,
    /// They were not there then; none: this was the first observation.
    after: Option<Timestamp>,
    /// They were there then.
    by: Timestamp,
}

impl FrameAges {
    /// The log is seen to reach this far. `now` is of a clock that only goes forward.
    pub fn seen(&mut self, end: Seq, now: Timestamp) {
        if self.observations.back().map_or(Seq::ZERO, |observation| observation.through) < end {
            self.observations.push_back(Observation { through: end, after: self.last, by: now });
            if self.observations.len() > KEPT {
                self.thin_out(now);
            }
        }
        self.last = Some(now);
    }

    /// Makes one of the two observations that lie closest together for their age. The first stays what it is.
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

    /// How far the log reached at the first observation; none: nobody has looked yet.
    pub fn found(&self) -> Option<Seq> {
        self.last?;
        let first = self.observations.front().filter(|observation| observation.after.is_none());
        Some(first.map_or(Seq::ZERO, |observation| observation.through))
    }

    /// How old a frame is that says of itself when it was written; none: it is not known.
    pub fn age(&self, seq: Seq, written: Timestamp, now: Timestamp) -> Option<Duration> {
        let told = now.0.checked_sub(written.0);
        let at = self.observations.partition_point(|observation| observation.through < seq);
        let since = |then: Timestamp| now.0.saturating_sub(then.0);
        let (least, most) = match self.observations.get(at) {
            Some(observation) => (since(observation.by), observation.after.map(since)),
            // It came after the last observation.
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

    /// Looks once a second, from one time to another, at a log that grows by a frame each time.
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
        // It was seen at 50 s, and not at 49 s.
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
        // By a clock that is a day off it is still about right.
        let old = age(&ages, (now - 10 * HOUR) / 1_000, now + 24 * HOUR, now).unwrap();
        assert!((5 * HOUR..=10 * HOUR).contains(&old), "{old}");
    }
}
