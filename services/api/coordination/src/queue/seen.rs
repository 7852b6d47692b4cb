//! Tracks when the delivery delay of a lane's events started.
//!
//! With correct clocks, the delay starts when an event is stored. If the origin region's clock is or was ahead, it
//! starts when the event is first seen here. A jump of this node's clock does not release waiting events early.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use meridian_types::{Hlc, Offset};

use crate::group::Now;

/// Events that arrive within the delay divided by this number share one span. That is the precision when clocks are
/// wrong.
const PART: u32 = 25;
/// Upper bound on the number of spans per lane.
const MARKS: usize = 32;
/// Estimated memory of one lane's spans.
pub const MARKS_BYTES: usize = MARKS * size_of::<Mark>();

/// The events from the end of the previous span up to `end`, exclusive. Their delays started between `first` and
/// `last`.
#[derive(Clone, Copy, Debug)]
struct Mark {
    end: Offset,
    first: Instant,
    last: Instant,
}

/// The start times of the delays of a lane's events, as spans in offset order.
#[derive(Debug, Default)]
pub struct Seen(VecDeque<Mark>);

impl Seen {
    /// Records that all events before `end` have arrived, and that the last was stored at `stored_at`. `delay` is the
    /// queue's delivery delay.
    pub fn note(&mut self, end: Offset, stored: Hlc, delay: Duration, now: Now) {
        let mut since = by_clocks(stored, now);
        if let Some(known) = self.0.back_mut() {
            if end <= known.end {
                return;
            }
            // Events are stored in offset order, even if the clocks disagree.
            since = since.max(known.last);
            if since <= known.first + delay / PART {
                (known.end, known.last) = (end, since);
                return;
            }
        }
        self.0.push_back(Mark { end, first: since, last: since });
        // Spans whose delay has passed are merged into one.
        while let [passed, next, ..] = self.0.make_contiguous()
            && next.last + delay <= now.instant
        {
            next.first = passed.first;
            self.0.pop_front();
        }
    }

    /// Returns the time at which an event's delay started.
    pub fn since(&self, offset: Offset, stored: Hlc, now: Now) -> Instant {
        let since = by_clocks(stored, now);
        let mark = self.0.get(self.0.partition_point(|mark| mark.end <= offset));
        mark.map_or(since, |mark| since.clamp(mark.first, mark.last))
    }
}

/// Converts a storage time to an instant. A time in the future counts as now.
fn by_clocks(stored: Hlc, now: Now) -> Instant {
    let age = Duration::from_millis(now.time.0.saturating_sub(stored.time().0));
    now.instant.checked_sub(age).unwrap_or(now.instant)
}

#[cfg(test)]
mod tests {
    use meridian_types::Timestamp;
    use proptest::prelude::*;

    use super::*;

    /// The node's wall-clock time at the start of a test.
    const TIME: u64 = 1_000_000;
    const DELAY: Duration = Duration::from_secs(5);

    proptest! {
        /// Clocks jump and differ by up to 20 s, and events come at any time.
        #[test]
        fn whatever_clocks_do_a_delay_ends_in_time(
            steps in prop::collection::vec((0_u64..1_000, 0_u64..40_000, 0_u64..40_000), 1..100),
        ) {
            let (begun, mut seen, mut passed) = (Instant::now(), Seen::default(), 0);
            let mut waits_since: Vec<Instant> = Vec::new();
            for (offset, (later, time, stored)) in (0..).zip(steps) {
                passed += later;
                let now = Now { instant: begun + Duration::from_millis(passed), time: Timestamp(TIME + time) };
                let stored = Hlc::at(Timestamp(TIME + stored));
                let since = by_clocks(stored, now);
                waits_since.push(waits_since.last().map_or(since, |last| since.max(*last)));
                seen.note(Offset(offset + 1), stored, DELAY, now);
                prop_assert!(seen.0.len() <= MARKS);
                for (offset, since) in (0..).zip(&waits_since) {
                    let left = |since: Instant| (since + DELAY).saturating_duration_since(now.instant);
                    let told = left(seen.since(Offset(offset), stored, now));
                    prop_assert!(told.abs_diff(left(*since)) <= DELAY / PART, "{}: {:?}", offset, told);
                }
            }
        }
    }

    #[test]
    fn without_a_delay_one_mark_is_enough() {
        let (begun, mut seen) = (Instant::now(), Seen::default());
        for offset in 1..100 {
            let now = Now { instant: begun + Duration::from_millis(offset), time: Timestamp(TIME + offset) };
            seen.note(Offset(offset), Hlc::at(now.time), Duration::ZERO, now);
        }
        assert_eq!(seen.0.len(), 1);
        let now = Now { instant: begun + Duration::from_millis(200), time: Timestamp(TIME + 200) };
        let since = seen.since(Offset(50), Hlc::at(Timestamp(TIME + 51)), now);
        assert_eq!(since, begun + Duration::from_millis(51), "right clocks are believed");
    }
}
