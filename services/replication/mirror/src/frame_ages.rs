//! Estimates the age of a shard's frames without trusting their timestamps.
//!
//! A frame's timestamp comes from its writer's clock, and after a clock correction the timestamp can be an hour off in
//! either direction. This module therefore records, on a monotonic clock, when the log was observed to grow. Each frame
//! arrived between two observations, and its timestamp only picks a point in that interval. A frame that is older than
//! the first observation has only its timestamp; if that timestamp cannot be correct, the age is unknown.

use std::collections::VecDeque;
use std::time::Duration;

use meridian_types::{Seq, Timestamp};

/// Maximum number of recorded observations of the log's end. Beyond this limit, two observations are merged, which
/// makes the ages of old frames less precise.
const MAX_LOG_END_OBSERVATIONS: usize = 64;
/// The clock skew between regions beyond which a frame's timestamp is not trusted.
const MAX_CLOCK_SKEW_MS: u64 = 1_000;

/// Observations of a log's growth, from which frame ages are estimated.
#[derive(Clone, Debug, Default)]
pub struct FrameAgeEstimator {
    observations: VecDeque<LogEndObservation>,
    last_observed_at: Option<Timestamp>,
}

/// The frames that were appended between two consecutive checks of the log's end, and the times of those checks.
#[derive(Clone, Copy, Debug)]
struct LogEndObservation {
    last_seq: Seq,
    /// When the log was last checked before these frames arrived. `None` for the first observation.
    previous_check_at: Option<Timestamp>,
    /// The time when the frames were first observed.
    observed_at: Timestamp,
}

impl FrameAgeEstimator {
    /// Records that the log ends at `end_seq`. `now` must come from a monotonic clock.
    pub fn record_log_end(&mut self, end_seq: Seq, now: Timestamp) {
        if self.observations.back().map_or(Seq::ZERO, |observation| observation.last_seq) < end_seq {
            self.observations.push_back(LogEndObservation {
                last_seq: end_seq,
                previous_check_at: self.last_observed_at,
                observed_at: now,
            });
            if self.observations.len() > MAX_LOG_END_OBSERVATIONS {
                self.merge_closest_observations(now);
            }
        }
        self.last_observed_at = Some(now);
    }

    /// Merges the two adjacent observations whose time span is smallest relative to their age. The oldest observation
    /// is never merged.
    fn merge_closest_observations(&mut self, now: Timestamp) {
        let compute_merge_cost = |index: &usize| {
            let (earlier, later) = (self.observations[*index], self.observations[*index + 1]);
            let span_ms = later
                .observed_at
                .0
                .saturating_sub(earlier.previous_check_at.unwrap_or(earlier.observed_at).0);
            span_ms.saturating_mul(1_000) / (now.0.saturating_sub(later.observed_at.0) + 1_000)
        };
        let Some(index) = (1..self.observations.len() - 1).min_by_key(compute_merge_cost) else { return };
        if let Some(earlier) = self.observations.remove(index) {
            self.observations[index].previous_check_at = earlier.previous_check_at;
        }
    }

    /// Returns the log's end at the first observation, or `None` if there has been none.
    pub fn initial_end_seq(&self) -> Option<Seq> {
        self.last_observed_at?;
        let first_observation =
            self.observations.front().filter(|observation| observation.previous_check_at.is_none());
        Some(first_observation.map_or(Seq::ZERO, |observation| observation.last_seq))
    }

    /// Returns the age of frame `seq`, or `None` if the age is unknown. `written_at` is the frame's own timestamp,
    /// which is checked against the times at which this node observed the frame.
    pub fn frame_age(&self, seq: Seq, written_at: Timestamp, now: Timestamp) -> Option<Duration> {
        let claimed_age_ms = now.0.checked_sub(written_at.0);
        let index = self.observations.partition_point(|observation| observation.last_seq < seq);
        let ms_since = |time: Timestamp| now.0.saturating_sub(time.0);
        let (min_age_ms, max_age_ms) = match self.observations.get(index) {
            Some(observation) => {
                (ms_since(observation.observed_at), observation.previous_check_at.map(ms_since))
            }
            // The frame arrived after the last observation.
            None => (0, self.last_observed_at.map(ms_since)),
        };
        let age = match max_age_ms {
            Some(max_age_ms) => claimed_age_ms.unwrap_or(0).clamp(min_age_ms, max_age_ms.max(min_age_ms)),
            None if now.0 + MAX_CLOCK_SKEW_MS >= written_at.0 + min_age_ms => {
                claimed_age_ms.unwrap_or(0).max(min_age_ms)
            }
            None => return None,
        };
        Some(Duration::from_millis(age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Simulates a log that grows by one frame per second, and records an observation in `ages` every second.
    fn observe_growing_log(ages: &mut FrameAgeEstimator, start_ms: u64, end_ms: u64) {
        for now in (start_ms..=end_ms).step_by(1_000) {
            ages.record_log_end(Seq(now / 1_000), Timestamp(now));
        }
    }

    fn frame_age_ms(ages: &FrameAgeEstimator, seq: u64, written_at: u64, now: u64) -> Option<u64> {
        ages.frame_age(Seq(seq), Timestamp(written_at), Timestamp(now)).map(|age| age.as_millis() as u64)
    }

    #[test]
    fn observations_bound_age_despite_wrong_clock() {
        let mut ages = FrameAgeEstimator::default();
        observe_growing_log(&mut ages, 10 * HOUR_MS, 10 * HOUR_MS + 60_000);
        let (seq, now) = (10 * 3_600 + 50, 10 * HOUR_MS + 60_000);
        // The frame was present at 50 s and absent at 49 s.
        assert_eq!(
            frame_age_ms(&ages, seq, 10 * HOUR_MS + 49_600, now),
            Some(10_400),
            "its clock is right, and more exact"
        );
        assert_eq!(frame_age_ms(&ages, seq, 11 * HOUR_MS, now), Some(10_000), "its clock was put back since");
        assert_eq!(
            frame_age_ms(&ages, seq, 9 * HOUR_MS, now),
            Some(11_000),
            "its clock was put forward since"
        );
    }

    #[test]
    fn preexisting_frame_uses_own_timestamp_if_plausible() {
        let mut ages = FrameAgeEstimator::default();
        assert_eq!(ages.initial_end_seq(), None);
        ages.record_log_end(Seq(7), Timestamp(10 * HOUR_MS));
        assert_eq!(ages.initial_end_seq(), Some(Seq(7)));
        let now = 10 * HOUR_MS + 5_000;
        assert_eq!(frame_age_ms(&ages, 3, 8 * HOUR_MS, now), Some(2 * HOUR_MS + 5_000));
        assert_eq!(
            frame_age_ms(&ages, 3, 10 * HOUR_MS + 300, now),
            Some(5_000),
            "clocks are never quite the same"
        );
        assert_eq!(frame_age_ms(&ages, 3, 11 * HOUR_MS, now), None, "it cannot come from the future");
    }

    #[test]
    fn initially_empty_log_has_no_preexisting_frames() {
        let mut ages = FrameAgeEstimator::default();
        ages.record_log_end(Seq::ZERO, Timestamp(HOUR_MS));
        ages.record_log_end(Seq(1), Timestamp(HOUR_MS + 1_000));
        assert_eq!(ages.initial_end_seq(), Some(Seq::ZERO));
        assert_eq!(frame_age_ms(&ages, 1, 5 * HOUR_MS, HOUR_MS + 9_000), Some(8_000));
    }

    #[test]
    fn unobserved_frame_is_newer_than_last_observation() {
        let mut ages = FrameAgeEstimator::default();
        ages.record_log_end(Seq(4), Timestamp(HOUR_MS));
        assert_eq!(frame_age_ms(&ages, 5, 0, HOUR_MS + 700), Some(700));
        assert_eq!(
            frame_age_ms(&FrameAgeEstimator::default(), 5, HOUR_MS, HOUR_MS + 700),
            Some(700),
            "nobody has looked: its word counts"
        );
    }

    #[test]
    fn merged_observations_still_bound_old_ages() {
        let mut ages = FrameAgeEstimator::default();
        observe_growing_log(&mut ages, 0, 100 * HOUR_MS);
        assert!(ages.observations.len() <= MAX_LOG_END_OBSERVATIONS);
        let now = 100 * HOUR_MS;
        for seconds in [1, 10, 100, 1_000, 10_000, 100_000] {
            let written_at = now - seconds * 1_000;
            assert_eq!(frame_age_ms(&ages, written_at / 1_000, written_at, now), Some(seconds * 1_000));
        }
        // The estimated age is still roughly right if the frame's timestamp is a day in the future.
        let old_age_ms = frame_age_ms(&ages, (now - 10 * HOUR_MS) / 1_000, now + 24 * HOUR_MS, now).unwrap();
        assert!((5 * HOUR_MS..=10 * HOUR_MS).contains(&old_age_ms), "{old_age_ms}");
    }
}
