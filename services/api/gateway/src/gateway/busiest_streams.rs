//! Selects the busiest streams, which get their own series in `/metrics`. All others share one series, to bound the
//! cardinality in large clusters.
//!
//! Totals only grow, as counters must. A stream's traffic is added to its own total while it has a series, and to the
//! shared total otherwise.

use std::collections::HashMap;
use std::ops::AddAssign;
use std::time::Duration;

use meridian_types::StreamId;

/// Maximum number of streams with their own series.
pub(crate) const BUSIEST: usize = 100;
/// Half-life of a stream's load.
const HALF_LIFE: Duration = Duration::from_secs(600);
/// A stream replaces another only when it is this many times as busy, so that similar streams do not flap.
const AHEAD: f64 = 2.0;

/// Events and bytes published to and delivered from a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Passed {
    pub published_events: u64,
    pub published_bytes: u64,
    pub delivered_events: u64,
    pub delivered_bytes: u64,
}

impl AddAssign for Passed {
    fn add_assign(&mut self, more: Self) {
        self.published_events += more.published_events;
        self.published_bytes += more.published_bytes;
        self.delivered_events += more.delivered_events;
        self.delivered_bytes += more.delivered_bytes;
    }
}

#[derive(Debug, Default)]
struct Stream {
    /// Bytes of traffic, with exponential decay.
    load: f64,
    /// Traffic counted while the stream had its own series.
    sum: Passed,
    is_shown: bool,
}

/// Tracks the load of streams and decides which ones are exported.
#[derive(Debug, Default)]
pub(crate) struct BusiestStreams {
    streams: HashMap<StreamId, Stream>,
    others: Passed,
}

impl BusiestStreams {
    /// Adds the traffic of the last `elapsed` period. Returns the streams that lost their series.
    pub fn add(
        &mut self,
        passed: &[(StreamId, Passed)],
        within: Duration,
        is_there: impl Fn(StreamId) -> bool,
    ) -> Vec<StreamId> {
        let mut gone = self.fade(within, &is_there);
        for (id, passed) in passed.iter().filter(|(id, _)| is_there(*id)) {
            let load = passed.published_bytes + passed.delivered_bytes;
            self.streams.entry(*id).or_default().load += load as f64;
        }
        self.choose(&mut gone);
        for (id, passed) in passed {
            match self.streams.get_mut(id).filter(|stream| stream.is_shown) {
                Some(stream) => stream.sum += *passed,
                None => self.others += *passed,
            }
        }
        gone
    }

    /// Returns the totals of the streams that have their own series.
    pub fn shown(&self) -> impl Iterator<Item = (StreamId, Passed)> {
        self.streams.iter().filter(|(_, stream)| stream.is_shown).map(|(id, stream)| (*id, stream.sum))
    }

    /// Returns the combined total of all other streams.
    pub fn others(&self) -> Passed {
        self.others
    }

    /// Decays all loads, and removes deleted streams and idle ones without a series.
    fn fade(&mut self, within: Duration, is_there: &impl Fn(StreamId) -> bool) -> Vec<StreamId> {
        let left = 0.5_f64.powf(within.as_secs_f64() / HALF_LIFE.as_secs_f64());
        let mut gone = Vec::new();
        self.streams.retain(|id, stream| {
            stream.load *= left;
            let stays = is_there(*id) && (stream.is_shown || stream.load >= 1.0);
            if !stays && stream.is_shown {
                gone.push(*id);
            }
            stays
        });
        gone
    }

    fn choose(&mut self, gone: &mut Vec<StreamId>) {
        let by_load = |(one, its): &(StreamId, f64), (other, others): &(StreamId, f64)| {
            others.total_cmp(its).then(one.cmp(other))
        };
        let (mut shown, mut waiting) = (Vec::new(), Vec::new());
        for (id, stream) in &self.streams {
            let list = if stream.is_shown { &mut shown } else { &mut waiting };
            list.push((*id, stream.load));
        }
        if waiting.len() > BUSIEST {
            waiting.select_nth_unstable_by(BUSIEST, by_load);
            waiting.truncate(BUSIEST);
        }
        waiting.sort_unstable_by(by_load);
        shown.sort_unstable_by(by_load);
        let free = BUSIEST.saturating_sub(shown.len());
        for (place, (id, load)) in waiting.into_iter().enumerate() {
            if place >= free {
                let Some((least, _)) = shown.pop().filter(|(_, its)| load > AHEAD * its) else { return };
                self.show(least, false);
                gone.push(least);
            }
            self.show(id, true);
        }
    }

    fn show(&mut self, id: StreamId, is_shown: bool) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.is_shown = is_shown;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Duration = Duration::from_secs(15);

    fn passed(stream: u64, bytes: u64) -> (StreamId, Passed) {
        let passed = Passed { published_events: 1, published_bytes: bytes, ..Passed::default() };
        (StreamId(stream), passed)
    }

    fn sum_of(busiest: &BusiestStreams, stream: u64) -> Option<u64> {
        let sums = busiest.shown().find(|(id, _)| *id == StreamId(stream));
        sums.map(|(_, sum)| sum.published_bytes)
    }

    #[test]
    fn the_busiest_have_their_own_and_nothing_is_counted_twice() {
        let mut busiest = BusiestStreams::default();
        let all: Vec<_> = (1..=300).map(|id| passed(id, 1_000 * id)).collect();
        assert_eq!(busiest.add(&all, LATER, |_| true), []);
        assert_eq!(busiest.shown().count(), BUSIEST);
        assert!(busiest.shown().all(|(id, _)| id.0 > 200));
        let both = busiest.shown().map(|(_, sum)| sum.published_bytes).sum::<u64>();
        let all_bytes: u64 = all.iter().map(|(_, passed)| passed.published_bytes).sum();
        assert_eq!(both + busiest.others().published_bytes, all_bytes);
        assert_eq!(busiest.others().published_events, 200);
    }

    #[test]
    fn a_place_is_taken_by_a_stream_that_is_twice_as_busy_and_sums_never_fall() {
        let mut busiest = BusiestStreams::default();
        let all: Vec<_> = (1..=100).map(|id| passed(id, 10_000 + id)).collect();
        busiest.add(&all, LATER, |_| true);
        assert_eq!(busiest.add(&[passed(101, 15_000)], LATER, |_| true), []);
        assert_eq!((sum_of(&busiest, 101), busiest.others().published_bytes), (None, 15_000));
        assert_eq!(busiest.add(&[passed(101, 15_000)], LATER, |_| true), [StreamId(1)]);
        assert_eq!((sum_of(&busiest, 101), busiest.others().published_bytes), (Some(15_000), 15_000));
        // A stream that regains its series continues from its previous total.
        busiest.add(&[passed(1, 100_000)], LATER, |_| true);
        assert_eq!(sum_of(&busiest, 1), Some(10_001 + 100_000));
        assert_eq!(busiest.others().published_bytes, 15_000);
    }

    #[test]
    fn a_deleted_stream_leaves_and_a_quiet_one_keeps_its_series() {
        let mut busiest = BusiestStreams::default();
        busiest.add(&[passed(1, 500), passed(2, 500)], LATER, |_| true);
        let days = 10_000 * HALF_LIFE;
        assert_eq!(busiest.add(&[passed(2, 7)], days, |id| id != StreamId(2)), [StreamId(2)]);
        assert_eq!((sum_of(&busiest, 1), sum_of(&busiest, 2)), (Some(500), None));
        assert_eq!(busiest.others().published_bytes, 7, "what was on its way when it was deleted");
        assert_eq!(busiest.streams.len(), 1);
    }
}
