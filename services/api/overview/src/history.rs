//! Keeps 24 hours of status history for a region. Each region samples its own status, and includes the samples in its
//! status reports.
//!
//! The last hour has a sample every ten seconds. Older samples are merged into one per five minutes. A merged sample
//! has the time of the newest sample that it replaces, so a receiver only ever needs the samples after its own newest
//! one. Receivers merge by the same rule. Releases before 0.3.0 discard samples older than an hour.

use std::collections::{BTreeMap, VecDeque};

use meridian_wire::v1::{LinkSample, Rate, RegionSample, RegionWord, WorldLink};

use super::links::is_backlog_known;

/// Samples are taken at multiples of this interval, so that the nodes of a region have matching samples.
pub const SAMPLE_INTERVAL_MS: u64 = 10_000;
/// Samples are not merged until they are this old.
pub const FULL_RESOLUTION_RETENTION_MS: u64 = 3_600_000;
pub const HISTORY_RETENTION_MS: u64 = 24 * 3_600_000;
/// Older samples are merged per bucket. Buckets start at multiples of this length.
const DOWNSAMPLING_INTERVAL_MS: u64 = 300_000;
const MAX_RECENT_SAMPLES: usize =
    ((FULL_RESOLUTION_RETENTION_MS + DOWNSAMPLING_INTERVAL_MS) / SAMPLE_INTERVAL_MS) as usize;
/// Limit on the samples of all links in one overview. A sample takes at most 55 bytes, and gRPC clients accept 4 MiB by
/// default.
const MAX_OVERVIEW_LINK_SAMPLES: usize = 50_000;

trait Sample: Copy {
    fn at_ms(&self) -> u64;

    /// Merges consecutive samples. Rates are averaged. Backlogs take their maximum, so that spikes stay visible.
    /// Unknown values are ignored.
    fn merge(samples: &[Self]) -> Self;

    fn time_bucket_index(&self) -> u64 {
        self.at_ms() / DOWNSAMPLING_INTERVAL_MS
    }
}

impl Sample for RegionSample {
    fn at_ms(&self) -> u64 {
        self.at_ms
    }

    fn merge(samples: &[Self]) -> Self {
        Self {
            at_ms: samples.last().map_or(0, Sample::at_ms),
            published: mean_rate(samples.iter().filter_map(|sample| sample.published)),
            at_risk_events: samples.iter().filter_map(|sample| sample.at_risk_events).max(),
        }
    }
}

impl Sample for LinkSample {
    fn at_ms(&self) -> u64 {
        self.at_ms
    }

    fn merge(samples: &[Self]) -> Self {
        Self {
            at_ms: samples.last().map_or(0, Sample::at_ms),
            events: samples.iter().filter_map(|sample| sample.events).max(),
            oldest_ms: samples.iter().filter_map(|sample| sample.oldest_ms).max(),
            rate: mean_rate(samples.iter().filter_map(|sample| sample.rate)),
        }
    }
}

fn mean_rate(rates: impl Iterator<Item = Rate>) -> Option<Rate> {
    let (count, events, bytes) = rates.fold((0.0, 0.0, 0.0), |(count, events, bytes), rate| {
        (count + 1.0, events + rate.events, bytes + rate.bytes)
    });
    (count > 0.0).then(|| Rate { events: events / count, bytes: bytes / count })
}

/// A series of samples in time order.
#[derive(Clone, Debug)]
struct SampleSeries<T> {
    /// At most one sample per bucket. All are older than the samples in `recent_samples`.
    downsampled_samples: VecDeque<T>,
    recent_samples: VecDeque<T>,
}

impl<T> Default for SampleSeries<T> {
    fn default() -> Self {
        Self { downsampled_samples: VecDeque::new(), recent_samples: VecDeque::new() }
    }
}

impl<T: Sample> SampleSeries<T> {
    fn add(&mut self, sample: T) {
        let at_ms = sample.at_ms();
        // If the clock was set back, discard the samples that are now in the future.
        for samples in [&mut self.downsampled_samples, &mut self.recent_samples] {
            samples.truncate(samples.partition_point(|sample| sample.at_ms() < at_ms));
        }
        self.recent_samples.push_back(sample);
        let first_recent_bucket =
            at_ms.saturating_sub(FULL_RESOLUTION_RETENTION_MS) / DOWNSAMPLING_INTERVAL_MS;
        while let Some(bucket) = self.recent_samples.front().map(Sample::time_bucket_index)
            && (bucket < first_recent_bucket || self.recent_samples.len() > MAX_RECENT_SAMPLES)
        {
            self.merge_oldest_bucket(bucket);
        }
        while self.downsampled_samples.front().is_some_and(|oldest| is_sample_expired(oldest.at_ms(), at_ms))
        {
            self.downsampled_samples.pop_front();
        }
    }

    fn merge_oldest_bucket(&mut self, bucket: u64) {
        let mut samples = Vec::new();
        // If the clock was set back, this bucket may already have a merged sample. Include that sample in the new
        // merge.
        if self.downsampled_samples.back().is_some_and(|newest| newest.time_bucket_index() == bucket) {
            samples.extend(self.downsampled_samples.pop_back());
        }
        let count = self.recent_samples.partition_point(|sample| sample.time_bucket_index() <= bucket);
        samples.extend(self.recent_samples.drain(..count));
        self.downsampled_samples.push_back(T::merge(&samples));
    }

    fn newest_sample_ms(&self) -> u64 {
        self.recent_samples.back().or(self.downsampled_samples.back()).map_or(0, Sample::at_ms)
    }

    fn samples_after(&self, at_ms: u64) -> Vec<T> {
        [&self.downsampled_samples, &self.recent_samples]
            .into_iter()
            .flat_map(|samples| samples.range(samples.partition_point(|sample| sample.at_ms() <= at_ms)..))
            .copied()
            .collect()
    }
}

fn is_sample_expired(sample_ms: u64, now_ms: u64) -> bool {
    sample_ms.saturating_add(HISTORY_RETENTION_MS) <= now_ms
}

/// Merges adjacent samples of each link if the overview would otherwise be too large for clients. The number of links
/// grows with the square of the number of regions. With up to nine regions, 24 hours of samples fit without merging.
pub fn downsample_link_histories(links: &mut [WorldLink]) {
    let sample_count: usize = links.iter().map(|link| link.history.len()).sum();
    let chunk_len = sample_count.div_ceil(MAX_OVERVIEW_LINK_SAMPLES);
    if chunk_len > 1 {
        for link in links {
            link.history = link.history.rchunks(chunk_len).rev().map(LinkSample::merge).collect();
        }
    }
}

/// The sample history of a region and of its inbound links.
#[derive(Clone, Debug, Default)]
pub struct RegionHistory {
    region_samples: SampleSeries<RegionSample>,
    /// The samples of each inbound link, keyed by origin.
    link_samples: BTreeMap<String, SampleSeries<LinkSample>>,
}

impl RegionHistory {
    /// Records a sample from the region's current status.
    pub fn record(&mut self, at_ms: u64, status: &RegionWord) {
        let Some(region) = &status.region else { return };
        let at_risk = region.at_risk.filter(|at_risk| at_risk.unknown_shards == 0);
        let at_risk_events = at_risk.map(|at_risk| at_risk.events);
        self.region_samples.add(RegionSample { at_ms, published: region.published, at_risk_events });
        for link in &status.inbound {
            let sample = link_sample(at_ms, link);
            self.link_samples.entry(link.origin.clone()).or_default().add(sample);
        }
        self.remove_expired_links();
    }

    /// Moves the samples out of a status report into this history.
    pub fn take_samples_from(&mut self, status: &mut RegionWord) {
        let region = status.region.iter_mut().flat_map(|region| std::mem::take(&mut region.history));
        region.for_each(|sample| self.region_samples.add(sample));
        for link in &mut status.inbound {
            let series = self.link_samples.entry(link.origin.clone()).or_default();
            std::mem::take(&mut link.history).into_iter().for_each(|sample| series.add(sample));
        }
        self.remove_expired_links();
    }

    /// Removes the links that have no sample within the retention time, such as those from removed regions.
    fn remove_expired_links(&mut self) {
        let now_ms = self.newest_sample_ms();
        self.link_samples.retain(|_, series| !is_sample_expired(series.newest_sample_ms(), now_ms));
    }

    /// Adds the history samples that are newer than `at_ms` to `status`, for the region and for each inbound link.
    pub fn attach_samples_after(&self, at_ms: u64, status: &mut RegionWord) {
        if let Some(region) = &mut status.region {
            region.history = self.region_samples.samples_after(at_ms);
        }
        for link in &mut status.inbound {
            link.history = self
                .link_samples
                .get(&link.origin)
                .map(|series| series.samples_after(at_ms))
                .unwrap_or_default();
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
        self.region_samples.newest_sample_ms()
    }

    /// Returns `(time, backlog events)` for each sample of the last hour in which an origin's backlog was known.
    pub fn backlog_samples(&self, origin: &str) -> impl Iterator<Item = (u64, u64)> {
        let samples = self.link_samples.get(origin).into_iter().flat_map(|series| &series.recent_samples);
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

    const MAX_SAMPLES: usize =
        MAX_RECENT_SAMPLES + (HISTORY_RETENTION_MS / DOWNSAMPLING_INTERVAL_MS) as usize;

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

    fn full_report(history: &RegionHistory) -> RegionWord {
        let mut report = status(0);
        history.attach_samples_after(0, &mut report);
        report
    }

    #[test]
    fn retains_one_day_and_transfers_incrementally() {
        let (mut source, mut mirror) = (RegionHistory::default(), RegionHistory::default());
        for sample in 1..=10_000 {
            source.record(sample * SAMPLE_INTERVAL_MS, &status(sample));
            if sample % 50 == 0 {
                let mut report = status(0);
                source.attach_missing_samples(mirror.newest_sample_ms(), &mut report);
                assert_eq!(report.region.as_ref().unwrap().history.len(), 50, "only the new samples");
                mirror.take_samples_from(&mut report);
                assert!(report.inbound[0].history.is_empty() && report.region.unwrap().history.is_empty());
                assert_eq!(full_report(&source), full_report(&mirror));
            }
        }
        let now = 10_000 * SAMPLE_INTERVAL_MS;
        let (region, link) = sample_times(&source, 0);
        assert_eq!(region, link);
        assert!(region.len() <= MAX_SAMPLES && region.last() == Some(&now));
        assert!((1..=DOWNSAMPLING_INTERVAL_MS).contains(&(region[0] - (now - HISTORY_RETENTION_MS))));
        assert_eq!(region[1] - region[0], DOWNSAMPLING_INTERVAL_MS);
        assert_eq!(sample_times(&source, now - FULL_RESOLUTION_RETENTION_MS).0.len(), 360);
        assert_eq!(source.backlog_samples("eu").last(), Some((now, 10_000)));
        assert_eq!(source.backlog_samples("ap").count(), 0);

        let mut restarted = RegionHistory::default();
        restarted.take_samples_from(&mut full_report(&source));
        assert_eq!(full_report(&restarted), full_report(&source));
    }

    #[test]
    fn merging_averages_rates_and_keeps_spikes() {
        let rate = |events| Some(Rate { events, bytes: 10.0 * events });
        let mut history = RegionHistory::default();
        for (at_ms, events, published) in
            [(10_000, 1, rate(2.0)), (20_000, 900, None), (30_000, 3, rate(6.0))]
        {
            let mut report = status(events);
            (report.region.as_mut().unwrap().published, report.inbound[0].rate) = (published, published);
            history.record(at_ms, &report);
        }
        history.record(2 * FULL_RESOLUTION_RETENTION_MS, &status(0));
        let report = full_report(&history);
        assert_eq!(
            report.inbound[0].history[0],
            LinkSample { at_ms: 30_000, events: Some(900), oldest_ms: Some(5), rate: rate(4.0) }
        );
        assert_eq!(
            report.region.unwrap().history[0],
            RegionSample { at_ms: 30_000, published: rate(4.0), at_risk_events: Some(900) }
        );
    }

    #[test]
    fn forgets_links_of_removed_regions() {
        let mut history = RegionHistory::default();
        history.record(SAMPLE_INTERVAL_MS, &status(1));
        history.record(2 * HISTORY_RETENTION_MS, &RegionWord { inbound: Vec::new(), ..status(1) });
        assert!(history.link_samples.is_empty());
    }

    #[test]
    fn limits_link_samples_of_many_regions() {
        let sample = |at_ms| LinkSample { at_ms, events: Some(1_000 - at_ms), ..LinkSample::default() };
        let link =
            WorldLink { history: (1..=MAX_SAMPLES as u64).map(sample).collect(), ..WorldLink::default() };
        let mut links = vec![link.clone(); 9 * 8];
        downsample_link_histories(&mut links);
        assert_eq!(links[0], link);

        let mut links = vec![link; 30 * 29];
        downsample_link_histories(&mut links);
        let history = &links[0].history;
        assert!((history.len() - 1) * links.len() <= MAX_OVERVIEW_LINK_SAMPLES);
        assert!(history.is_sorted_by_key(|sample| sample.at_ms));
        assert_eq!((history[0].events, history.last().unwrap().at_ms), (Some(999), MAX_SAMPLES as u64));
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
        assert_eq!(history.backlog_samples("eu").count(), 0);
    }

    proptest! {
        /// Sample times stay increasing and memory stays bounded, however the clock jumps.
        #[test]
        fn tolerates_clock_jumps(steps in prop::collection::vec((any::<bool>(), prop_oneof![0..2 * FULL_RESOLUTION_RETENTION_MS, 0..2 * HISTORY_RETENTION_MS]), 1..800)) {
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
