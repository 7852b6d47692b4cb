//! Tracks when each event's delivery delay started, for work queues that delay delivery.
//!
//! With correct clocks, an event's delay starts when the event is stored. If the origin region's clock is or was ahead,
//! the delay starts when this node first sees the event. A jump of this node's clock does not release waiting events
//! early.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use meridian_types::{Hlc, Offset};

use crate::group::CurrentTime;

/// Number of time buckets per delivery delay: arrival times are tracked at a resolution of the queue's delivery delay
/// divided by this number. That resolution bounds the error when clocks are wrong.
const TIME_BUCKETS_PER_DELIVERY_DELAY: u32 = 25;
/// Maximum number of arrival time buckets per lane.
const MAX_TIME_BUCKETS_PER_LANE: usize = 32;
/// Estimated maximum memory, in bytes, for the `ArrivalTimeBucket`s of one lane.
pub const ARRIVAL_TIMES_MEMORY_BYTES_PER_LANE: usize =
    MAX_TIME_BUCKETS_PER_LANE * size_of::<ArrivalTimeBucket>();

/// A range of a lane's events whose delivery delays started between `earliest_arrival` and `latest_arrival`. The range
/// runs from the end of the previous bucket up to `end_offset`, exclusive.
#[derive(Clone, Copy, Debug)]
struct ArrivalTimeBucket {
    end_offset: Offset,
    earliest_arrival: Instant,
    latest_arrival: Instant,
}

/// The times at which a lane's events started their delivery delay. Consecutive events are grouped into buckets, in
/// offset order.
#[derive(Debug, Default)]
pub struct ArrivalTimes(VecDeque<ArrivalTimeBucket>);

impl ArrivalTimes {
    /// Records that all events before `end_offset` have arrived, and that the last of them was stored at `stored_at`.
    /// `delay` is the queue's delivery delay.
    pub fn record(&mut self, end_offset: Offset, stored_at: Hlc, delay: Duration, now: CurrentTime) {
        let mut delay_start = storage_time_to_instant(stored_at, now);
        if let Some(last_span) = self.0.back_mut() {
            if end_offset <= last_span.end_offset {
                return;
            }
            // Keep the delay start times in offset order, even if the clocks disagree.
            delay_start = delay_start.max(last_span.latest_arrival);
            if delay_start <= last_span.earliest_arrival + delay / TIME_BUCKETS_PER_DELIVERY_DELAY {
                (last_span.end_offset, last_span.latest_arrival) = (end_offset, delay_start);
                return;
            }
        }
        self.0.push_back(ArrivalTimeBucket {
            end_offset,
            earliest_arrival: delay_start,
            latest_arrival: delay_start,
        });
        // Merge the oldest buckets into one once their delivery delay has passed, because their exact arrival times no
        // longer matter.
        while let [oldest, next, ..] = self.0.make_contiguous()
            && next.latest_arrival + delay <= now.instant
        {
            next.earliest_arrival = oldest.earliest_arrival;
            self.0.pop_front();
        }
    }

    /// Returns the time from which an event's delivery delay is measured.
    pub fn delivery_delay_start(&self, offset: Offset, stored_at: Hlc, now: CurrentTime) -> Instant {
        let stored_at_instant = storage_time_to_instant(stored_at, now);
        let span = self.0.get(self.0.partition_point(|span| span.end_offset <= offset));
        span.map_or(stored_at_instant, |span| {
            stored_at_instant.clamp(span.earliest_arrival, span.latest_arrival)
        })
    }
}

/// Converts the HLC at which an event was stored to a monotonic `Instant`. A time in the future counts as now.
fn storage_time_to_instant(stored_at: Hlc, now: CurrentTime) -> Instant {
    let age = Duration::from_millis(now.wall_time.0.saturating_sub(stored_at.time().0));
    now.instant.checked_sub(age).unwrap_or(now.instant)
}

#[cfg(test)]
mod tests {
    use meridian_types::Timestamp;
    use proptest::prelude::*;

    use super::*;

    /// The node's wall-clock time at the start of a test.
    const START_TIME_MS: u64 = 1_000_000;
    const DELIVERY_DELAY: Duration = Duration::from_secs(5);

    proptest! {
        /// Tests the delivery delay with events that arrive at random times, and with clocks that jump by up to 20 s in
        /// either direction.
        #[test]
        fn delay_is_accurate_despite_clock_skew(
            steps in prop::collection::vec((0_u64..1_000, 0_u64..40_000, 0_u64..40_000), 1..100),
        ) {
            let (start, mut arrivals, mut elapsed_ms) = (Instant::now(), ArrivalTimes::default(), 0);
            let mut delay_starts: Vec<Instant> = Vec::new();
            for (offset, (step_ms, time, stored_at)) in (0..).zip(steps) {
                elapsed_ms += step_ms;
                let now = CurrentTime { instant: start + Duration::from_millis(elapsed_ms), wall_time: Timestamp(START_TIME_MS + time) };
                let stored_at = Hlc::at(Timestamp(START_TIME_MS + stored_at));
                let stored_at_instant = storage_time_to_instant(stored_at, now);
                delay_starts.push(delay_starts.last().map_or(stored_at_instant, |last| stored_at_instant.max(*last)));
                arrivals.record(Offset(offset + 1), stored_at, DELIVERY_DELAY, now);
                prop_assert!(arrivals.0.len() <= MAX_TIME_BUCKETS_PER_LANE);
                for (offset, stored_at_instant) in (0..).zip(&delay_starts) {
                    let remaining_delay = |stored_at_instant: Instant| (stored_at_instant + DELIVERY_DELAY).saturating_duration_since(now.instant);
                    let actual_remaining = remaining_delay(arrivals.delivery_delay_start(Offset(offset), stored_at, now));
                    prop_assert!(actual_remaining.abs_diff(remaining_delay(*stored_at_instant)) <= DELIVERY_DELAY / TIME_BUCKETS_PER_DELIVERY_DELAY, "{}: {:?}", offset, actual_remaining);
                }
            }
        }
    }

    #[test]
    fn uses_one_span_without_delay() {
        let (start, mut arrivals) = (Instant::now(), ArrivalTimes::default());
        for offset in 1..100 {
            let now = CurrentTime {
                instant: start + Duration::from_millis(offset),
                wall_time: Timestamp(START_TIME_MS + offset),
            };
            arrivals.record(Offset(offset), Hlc::at(now.wall_time), Duration::ZERO, now);
        }
        assert_eq!(arrivals.0.len(), 1);
        let now = CurrentTime {
            instant: start + Duration::from_millis(200),
            wall_time: Timestamp(START_TIME_MS + 200),
        };
        let wait_started_at =
            arrivals.delivery_delay_start(Offset(50), Hlc::at(Timestamp(START_TIME_MS + 51)), now);
        assert_eq!(wait_started_at, start + Duration::from_millis(51), "right clocks are believed");
    }
}
