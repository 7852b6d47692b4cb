//! The last hour of a region's status, sampled every ten seconds by the region itself and included in its reports.

use std::collections::{BTreeMap, VecDeque};

use meridian_wire::v1::{LinkSample, RegionSample, RegionWord, WorldLink};

use super::links::is_backlog_known;

/// Samples are taken at multiples of this interval, so that the nodes of a region have matching samples.
pub const SAMPLE_INTERVAL_MS: u64 = 10_000;
pub const HISTORY_RETENTION_MS: u64 = 3_600_000;
const MAX_SAMPLES: usize = (HISTORY_RETENTION_MS / SAMPLE_INTERVAL_MS) as usize;

trait Sample {
    fn at_ms(&self) -> u64;
}

impl Sample for RegionSample {
    fn at_ms(&self) -> u64 {
        self.at_ms
    }
}

impl Sample for LinkSample {
    fn at_ms(&self) -> u64 {
        self.at_ms
    }
}

/// Samples in the order of their times.
#[derive(Clone, Debug)]
struct SampleSeries<T>(VecDeque<T>);

impl<T> Default for SampleSeries<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T: Sample + Clone> SampleSeries<T> {
    fn add(&mut self, sample: T) {
        let at_ms = sample.at_ms();
        // If the clock was set back, discard the samples that are now in the future.
        while self.0.back().is_some_and(|newest_sample| newest_sample.at_ms() >= at_ms) {
            self.0.pop_back();
        }
        self.0.push_back(sample);
        let is_expired =
            |oldest_sample: &T| oldest_sample.at_ms().saturating_add(HISTORY_RETENTION_MS) <= at_ms;
        while self.0.len() > MAX_SAMPLES || self.0.front().is_some_and(is_expired) {
            self.0.pop_front();
        }
    }

    fn newest_sample_ms(&self) -> u64 {
        self.0.back().map_or(0, Sample::at_ms)
    }

    fn samples_after(&self, at_ms: u64) -> Vec<T> {
        let first_index = self.0.partition_point(|sample| sample.at_ms() <= at_ms);
        self.0.range(first_index..).cloned().collect()
    }
}

/// The sample history of a region and of its inbound links.
#[derive(Clone, Debug, Default)]
pub struct RegionHistory {
    region: SampleSeries<RegionSample>,
    /// The samples of each inbound link, keyed by origin.
    links: BTreeMap<String, SampleSeries<LinkSample>>,
}

impl RegionHistory {
    /// Records a sample from the region's current status.
    pub fn record(&mut self, at_ms: u64, status: &RegionWord) {
        let Some(region) = &status.region else { return };
        let at_risk = region.at_risk.filter(|at_risk| at_risk.unknown_shards == 0);
        let at_risk_events = at_risk.map(|at_risk| at_risk.events);
        self.region.add(RegionSample { at_ms, published: region.published, at_risk_events });
        for link in &status.inbound {
            let sample = link_sample(at_ms, link);
            self.links.entry(link.origin.clone()).or_default().add(sample);
        }
    }

    /// Moves the samples out of a status report into this history.
    pub fn take_samples_from(&mut self, status: &mut RegionWord) {
        let region = status.region.iter_mut().flat_map(|region| std::mem::take(&mut region.history));
        region.for_each(|sample| self.region.add(sample));
        for link in &mut status.inbound {
            let series = self.links.entry(link.origin.clone()).or_default();
            std::mem::take(&mut link.history).into_iter().for_each(|sample| series.add(sample));
        }
    }

    /// Adds the history samples that are newer than `at_ms` to `status`, for the region and for each inbound link.
    pub fn attach_samples_after(&self, at_ms: u64, status: &mut RegionWord) {
        if let Some(region) = &mut status.region {
            region.history = self.region.samples_after(at_ms);
        }
        for link in &mut status.inbound {
            link.history =
                self.links.get(&link.origin).map(|series| series.samples_after(at_ms)).unwrap_or_default();
        }
    }

    /// Adds the samples newer than `since_ms` to a status report. If `since_ms` is more than six sample intervals after
    /// the newest sample, a clock must have been corrected, so all samples are added.
    pub fn attach_missing_samples(&self, since_ms: u64, status: &mut RegionWord) {
        let is_in_future = since_ms > self.newest_sample_ms().saturating_add(6 * SAMPLE_INTERVAL_MS);
        self.attach_samples_after(if is_in_future { 0 } else { since_ms }, status);
    }

    /// Returns the time of the newest sample, or 0 if there is none.
    pub fn newest_sample_ms(&self) -> u64 {
        self.region.newest_sample_ms()
    }

    /// Returns `(time, backlog events)` for each sample in which an origin's backlog was known.
    pub fn backlogs(&self, origin: &str) -> impl Iterator<Item = (u64, u64)> {
        let samples = self.links.get(origin).into_iter().flat_map(|series| &series.0);
        samples.filter_map(|sample| Some((sample.at_ms, sample.events?)))
    }
}

fn link_sample(at_ms: u64, link: &WorldLink) -> LinkSample {
    let backlog =
        link.link.as_ref().filter(|link| is_backlog_known(link)).map(|link| link.backlog.unwrap_or_default());
    let oldest_ms = backlog.filter(|backlog| !backlog.age_unknown).map(|backlog| backlog.oldest_ms);
    LinkSample { at_ms, events: backlog.map(|backlog| backlog.events), oldest_ms, rate: link.rate }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{AtRisk, Backlog, Link, Rate, WorldRegion};
    use proptest::prelude::*;

    use super::*;

    fn status(events: u64) -> RegionWord {
        let at_risk = Some(AtRisk { events, ..AtRisk::default() });
        let backlog = Some(Backlog { events, oldest_ms: 5, ..Backlog::default() });
        let link = Link { origin: "eu".into(), known: Some(true), backlog, ..Link::default() };
        RegionWord {
            region: Some(WorldRegion { at_risk, published: Some(Rate::default()), ..WorldRegion::default() }),
            inbound: vec![WorldLink { origin: "eu".into(), link: Some(link), ..WorldLink::default() }],
            ..RegionWord::default()
        }
    }

    fn sample_times(history: &RegionHistory, after_ms: u64) -> (Vec<u64>, Vec<u64>) {
        let mut report = status(0);
        history.attach_samples_after(after_ms, &mut report);
        let region = report.region.unwrap().history.iter().map(|sample| sample.at_ms).collect();
        (region, report.inbound[0].history.iter().map(|sample| sample.at_ms).collect())
    }

    #[test]
    fn retains_one_hour_and_transfers_incrementally() {
        let (mut source, mut mirror) = (RegionHistory::default(), RegionHistory::default());
        for sample in 1..=1_000 {
            source.record(sample * SAMPLE_INTERVAL_MS, &status(sample));
            if sample % 7 == 0 {
                let mut report = status(0);
                source.attach_missing_samples(mirror.newest_sample_ms(), &mut report);
                assert!(report.region.as_ref().unwrap().history.len() <= 7, "only the rest");
                mirror.take_samples_from(&mut report);
                assert!(report.inbound[0].history.is_empty() && report.region.unwrap().history.is_empty());
                assert_eq!(sample_times(&source, 0), sample_times(&mirror, 0));
            }
        }
        let (region, link) = sample_times(&source, 0);
        assert_eq!((region.len(), region.last()), (MAX_SAMPLES, Some(&10_000_000)));
        assert_eq!(region, link);
        assert_eq!(sample_times(&source, 9_970_000).0, [9_980_000, 9_990_000, 10_000_000]);
        assert_eq!(source.backlogs("eu").last(), Some((10_000_000, 1_000)));
        assert_eq!(source.backlogs("ap").count(), 0);
    }

    #[test]
    fn omits_unknown_values_from_samples() {
        let mut report = status(3);
        report.region.as_mut().unwrap().at_risk.as_mut().unwrap().unknown_shards = 1;
        report.inbound[0].link.as_mut().unwrap().known = Some(false);
        let mut history = RegionHistory::default();
        history.record(SAMPLE_INTERVAL_MS, &report);
        history.attach_samples_after(0, &mut report);
        assert_eq!(report.region.unwrap().history[0].at_risk_events, None);
        assert_eq!(
            (report.inbound[0].history[0].events, report.inbound[0].history[0].oldest_ms),
            (None, None)
        );
        assert_eq!(history.backlogs("eu").count(), 0);
    }

    proptest! {
        /// Sample times stay increasing and memory stays bounded, however the clock jumps.
        #[test]
        fn tolerates_clock_jumps(steps in prop::collection::vec((any::<bool>(), 0_u64..2 * HISTORY_RETENTION_MS), 1..800)) {
            let (mut history, mut now) = (RegionHistory::default(), 10 * HISTORY_RETENTION_MS);
            for (is_backward, distance) in steps {
                // Fifteen steps in sixteen advance the clock by one sample interval. The others make the clock jump.
                let clock_step_ms = if distance % 16 == 0 { distance } else { SAMPLE_INTERVAL_MS };
                now = if is_backward && distance % 16 == 0 { now.saturating_sub(clock_step_ms).max(1) } else { now + clock_step_ms };
                history.record(now, &status(1));
                let (times, _) = sample_times(&history, 0);
                prop_assert!(times.is_sorted_by(|one, next| one < next) && times.len() <= MAX_SAMPLES);
                prop_assert_eq!(times.last(), Some(&now));
            }
        }
    }
}
