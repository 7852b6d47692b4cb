//! Counts the acknowledged and failed events of `meridian publish`, and builds the command's summary.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use meridian_sdk::{Ack, Delivery, PublishError, Stored};
use meridian_terminal::human;
use meridian_types::{Lane, Offset};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, mpsc};

/// An event that was sent and is awaiting its outcome.
pub struct PendingEvent {
    /// Input line of the event, counted from 1.
    pub line_number: u64,
    /// Position among the input's events, counted from 1.
    pub event_number: u64,
    /// Size of the event's value.
    pub value_bytes: u64,
    /// Resolves to the acknowledgement or the error.
    pub delivery: Delivery,
}

/// Records the outcome of each event in send order, until the channel closes.
pub async fn record_deliveries(
    mut deliveries: mpsc::UnboundedReceiver<PendingEvent>,
    stats: Arc<Mutex<PublishStats>>,
) {
    while let Some(PendingEvent { line_number, event_number, value_bytes, mut delivery }) =
        deliveries.recv().await
    {
        let result = (&mut delivery).await;
        let stored_regions = result.as_ref().map_or(0, |ack| ack.regions.len());
        let mut stats = stats.lock();
        stats.record_result((line_number, event_number), value_bytes, result);
        stats.count_if_under_replicated(stored_regions, delivery.missing_regions());
    }
}

/// Running statistics of a publish command.
pub struct PublishStats {
    acked_events: u64,
    acked_bytes: u64,
    duplicate_events: u64,
    /// Failed events that are known not to be stored.
    not_stored_events: u64,
    /// Failed events that may have been stored.
    unconfirmed_events: u64,
    /// The last input line up to which every event is acknowledged.
    acked_through_line: u64,
    /// The number of events at the start of the input that are all acknowledged.
    acked_through_event_number: u64,
    events_acked_after_failure: u64,
    first_failure: Option<(u64, PublishError)>,
    failure_notify: Arc<Notify>,
    ack_latency_micros: Histogram<u64>,
    lanes: BTreeMap<Lane, LanePublishStats>,
    /// Number of regions that must store each event, or 0 if unknown. The value comes from `--min-regions`, or else from
    /// the stream's `min_regions`. The publisher learns `min_regions` only after an event has reached too few regions.
    required_region_count: u32,
    /// Events acknowledged before they reached the required number of regions.
    under_replicated_events: u64,
}

#[derive(Clone, Copy)]
struct LanePublishStats {
    first_offset: Offset,
    last_offset: Offset,
    event_count: u64,
}

impl PublishStats {
    pub fn new() -> Self {
        Self {
            acked_events: 0,
            acked_bytes: 0,
            duplicate_events: 0,
            not_stored_events: 0,
            unconfirmed_events: 0,
            acked_through_line: 0,
            acked_through_event_number: 0,
            events_acked_after_failure: 0,
            first_failure: None,
            failure_notify: Arc::new(Notify::new()),
            ack_latency_micros: new_latency_histogram(),
            lanes: BTreeMap::new(),
            required_region_count: 0,
            under_replicated_events: 0,
        }
    }

    /// Sets the number of regions that each event must reach (`--min-regions`).
    pub fn with_required_region_count(self, regions: Option<u32>) -> Self {
        Self { required_region_count: regions.unwrap_or(0), ..self }
    }

    fn record_result(&mut self, (line, index): (u64, u64), bytes: u64, result: Result<Ack, PublishError>) {
        let ack = match result {
            Ok(ack) => ack,
            Err(error) => {
                match error.stored() {
                    Stored::No => self.not_stored_events += 1,
                    Stored::Unknown => self.unconfirmed_events += 1,
                }
                self.first_failure.get_or_insert((line, error));
                self.failure_notify.notify_one();
                return;
            }
        };
        self.acked_events += 1;
        self.acked_bytes += bytes;
        self.duplicate_events += u64::from(ack.duplicate);
        if self.first_failure.is_none() {
            (self.acked_through_line, self.acked_through_event_number) = (line, index);
        } else {
            self.events_acked_after_failure += 1;
        }
        let latency_micros = u64::try_from(ack.latency.as_micros()).unwrap_or(MAX_LATENCY_MICROS);
        self.ack_latency_micros.saturating_record(latency_micros);
        let lane = self.lanes.entry(ack.lane).or_insert(LanePublishStats {
            first_offset: ack.offset,
            last_offset: ack.offset,
            event_count: 0,
        });
        lane.first_offset = lane.first_offset.min(ack.offset);
        lane.last_offset = lane.last_offset.max(ack.offset);
        lane.event_count += 1;
    }

    /// Counts an acknowledged event as under-replicated if it lacks any required region. `stored_regions` regions
    /// stored the event, and `missing_regions` more were required.
    fn count_if_under_replicated(&mut self, stored_regions: usize, missing_regions: u32) {
        if missing_regions > 0 {
            self.under_replicated_events += 1;
            self.required_region_count =
                self.required_region_count.max(stored_regions as u32 + missing_regions);
        }
    }

    /// Returns a handle that is notified when an event fails permanently.
    pub fn failure_notify(&self) -> Arc<Notify> {
        Arc::clone(&self.failure_notify)
    }

    pub fn acked_events(&self) -> u64 {
        self.acked_events
    }

    pub fn duplicate_events(&self) -> u64 {
        self.duplicate_events
    }

    pub fn first_failure(&self) -> Option<&(u64, PublishError)> {
        self.first_failure.as_ref()
    }

    /// Describes how many events are acknowledged, unconfirmed and not stored.
    pub fn progress_text(&self) -> String {
        let mut progress = format!("{} acknowledged", human::format_event_count(self.acked_events));
        if self.acked_through_line > 0 {
            progress += &format!(", including all up to line {}", self.acked_through_line);
        }
        if self.unconfirmed_events > 0 {
            progress += &format!(
                "; {} sent but not acknowledged, and possibly stored",
                human::format_event_count(self.unconfirmed_events)
            );
        }
        if self.not_stored_events > 0 {
            progress += &format!(
                "; {} not stored; the rest of the input was not sent",
                human::format_event_count(self.not_stored_events)
            );
        }
        progress
    }

    /// Returns advice on how to resume an interrupted publish with `--skip`. Call this only after every sent event has
    /// been acknowledged or has failed.
    pub fn resume_advice(&self) -> String {
        let duplicates = match self.events_acked_after_failure + self.unconfirmed_events {
            0 => String::new(),
            duplicates => {
                format!("; resuming may duplicate {}", human::format_event_count(duplicates))
            }
        };
        match self.acked_through_event_number {
            0 => String::new(),
            acked_through_event => format!("\nresume with --skip {acked_through_event}{duplicates}"),
        }
    }

    /// Counts the acknowledged events that were lost because the stream was deleted and recreated while publishing.
    pub fn count_events_in_deleted_stream(&self) -> u64 {
        let current_stream = self.lanes.keys().map(|lane| lane.stream).max();
        self.lanes
            .iter()
            .filter(|(lane, _)| Some(lane.stream) != current_stream)
            .map(|(_, stats)| stats.event_count)
            .sum()
    }

    pub fn summary(&self, stream: &str, elapsed: Duration) -> PublishSummary {
        let latency_micros = |quantile| self.ack_latency_micros.value_at_quantile(quantile) as f64 / 1000.0;
        let elapsed_seconds = elapsed.as_secs_f64();
        PublishSummary {
            stream: stream.to_owned(),
            acked_events: self.acked_events,
            acked_bytes: self.acked_bytes,
            duplicate_events: self.duplicate_events,
            not_stored_events: self.not_stored_events,
            unconfirmed_events: self.unconfirmed_events,
            events_in_deleted_stream: self.count_events_in_deleted_stream(),
            required_region_count: self.required_region_count,
            under_replicated_events: self.under_replicated_events,
            acked_through_line: self.acked_through_line,
            elapsed_seconds,
            events_per_second: self.acked_events as f64 / elapsed_seconds.max(0.001),
            ack_latency_ms: (self.acked_events > 0).then(|| LatencyPercentiles {
                p50: latency_micros(0.5),
                p99: latency_micros(0.99),
                max: self.ack_latency_micros.max() as f64 / 1000.0,
            }),
            lanes: self
                .lanes
                .iter()
                .map(|(lane, stats)| LanePublishSummary {
                    partition: lane.partition.0,
                    region_id: lane.origin.region.0,
                    first_offset: stats.first_offset.0,
                    last_offset: stats.last_offset.0,
                    event_count: stats.event_count,
                })
                .collect(),
        }
    }
}

/// Largest latency in the histogram, one hour. Longer latencies are clamped.
const MAX_LATENCY_MICROS: u64 = 3_600_000_000;

/// Creates a latency histogram in microseconds with three significant digits.
fn new_latency_histogram() -> Histogram<u64> {
    Histogram::new_with_max(MAX_LATENCY_MICROS, 3)
        .unwrap_or_else(|_| unreachable!("three significant digits is a valid histogram precision"))
}

/// The final report of a publish command.
#[derive(Debug, Serialize)]
pub struct PublishSummary {
    stream: String,
    /// Number of acknowledged events.
    #[serde(rename = "events")]
    acked_events: u64,
    #[serde(rename = "bytes")]
    acked_bytes: u64,
    /// Events already stored by an earlier attempt whose response was lost, or under the same idempotency key.
    #[serde(rename = "duplicates")]
    duplicate_events: u64,
    #[serde(rename = "not_published")]
    not_stored_events: u64,
    #[serde(rename = "unanswered")]
    unconfirmed_events: u64,
    /// Acknowledged events that were lost because their stream was deleted.
    #[serde(rename = "deleted")]
    events_in_deleted_stream: u64,
    /// Number of regions that must store each event, or 0 if unknown. Comes from `--min-regions` or the stream's
    /// `min_regions`, which is learnt only when an event reaches too few regions.
    #[serde(rename = "regions")]
    required_region_count: u32,
    /// Number of events that were stored, but had not reached the required number of regions when the timeout expired.
    #[serde(rename = "not_in_regions")]
    under_replicated_events: u64,
    #[serde(rename = "through_line")]
    acked_through_line: u64,
    #[serde(rename = "seconds")]
    elapsed_seconds: f64,
    events_per_second: f64,
    #[serde(rename = "ack_ms")]
    ack_latency_ms: Option<LatencyPercentiles>,
    lanes: Vec<LanePublishSummary>,
}

#[derive(Debug, Serialize)]
struct LatencyPercentiles {
    p50: f64,
    p99: f64,
    max: f64,
}

#[derive(Debug, Serialize)]
struct LanePublishSummary {
    partition: u32,
    #[serde(rename = "region")]
    region_id: u16,
    #[serde(rename = "first")]
    first_offset: u64,
    #[serde(rename = "last")]
    last_offset: u64,
    #[serde(rename = "events")]
    event_count: u64,
}

impl fmt::Display for PublishSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "published {} ({}) to {} in {}, {} per second",
            human::format_event_count(self.acked_events),
            human::format_bytes(self.acked_bytes),
            self.stream,
            human::format_duration(Duration::from_secs_f64(self.elapsed_seconds)),
            human::format_count(self.events_per_second as u64),
        )?;
        if let Some(ack) = &self.ack_latency_ms {
            let format_ms = |ms: f64| human::format_duration(Duration::from_secs_f64(ms / 1000.0));
            write!(
                f,
                "; ack p50 {}, p99 {}, max {}",
                format_ms(ack.p50),
                format_ms(ack.p99),
                format_ms(ack.max)
            )?;
        }
        if self.under_replicated_events > 0 {
            let (events, regions) =
                (human::format_event_count(self.under_replicated_events), self.required_region_count);
            write!(
                f,
                "; {events} stored in this region, but not confirmed in {regions} regions before the timeout"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Hlc, Origin, Partition, RegionId, StreamId};

    use super::*;

    fn make_ack(offset: u64, millis: u64) -> Result<Ack, PublishError> {
        let origin = Origin::first(RegionId(1));
        Ok(Ack {
            lane: Lane { stream: StreamId(1), partition: Partition(0), origin },
            offset: Offset(offset),
            hlc: Hlc::ZERO,
            regions: Arc::new([]),
            duplicate: offset == 2,
            latency: Duration::from_millis(millis),
        })
    }

    #[test]
    fn reports_events_not_in_enough_regions() {
        // With `requested` set to `None`, the required region count comes from the stream's settings.
        for (requested, expected) in [(Some(2), 2), (None, 3)] {
            let mut stats = PublishStats::new().with_required_region_count(requested);
            stats.record_result((1, 1), 10, make_ack(0, 1));
            stats.count_if_under_replicated(2, 0);
            assert!(
                !stats.summary("s", Duration::from_secs(1)).to_string().contains("stored in this region")
            );
            stats.record_result((2, 2), 10, make_ack(1, 1));
            stats.count_if_under_replicated(1, expected - 1);
            let summary = stats.summary("s", Duration::from_secs(1));
            assert_eq!(
                (summary.acked_events, summary.under_replicated_events, summary.required_region_count),
                (2, 1, expected)
            );
            let text = format!(
                "1 event stored in this region, but not confirmed in {expected} regions before the timeout"
            );
            assert!(summary.to_string().ends_with(&text), "{summary}");
        }
    }

    #[test]
    fn counts_events_lost_with_deleted_stream() {
        let mut stats = PublishStats::new();
        let build_stream_ack = |stream| {
            make_ack(0, 1).map(|ack| Ack { lane: Lane { stream: StreamId(stream), ..ack.lane }, ..ack })
        };
        stats.record_result((1, 1), 10, build_stream_ack(4));
        assert_eq!(stats.count_events_in_deleted_stream(), 0);
        stats.record_result((2, 2), 10, build_stream_ack(4));
        stats.record_result((3, 3), 10, build_stream_ack(7));
        assert_eq!(stats.count_events_in_deleted_stream(), 2);
    }

    #[test]
    fn summary_separates_acked_unconfirmed_and_unstored_events() {
        let mut stats = PublishStats::new();
        stats.record_result((1, 1), 10, make_ack(0, 1));
        stats.record_result((3, 2), 10, make_ack(1, 2));
        assert_eq!(stats.resume_advice(), "\nresume with --skip 2");
        stats.record_result((4, 3), 10, Err(PublishError::Closed));
        stats.record_result((5, 4), 10, make_ack(2, 50));
        let partition_error = PublishError::NoSuchPartition { partition: Partition(9), partitions: 4 };
        stats.record_result((6, 5), 10, Err(partition_error));
        assert_eq!(
            stats.progress_text(),
            "3 events acknowledged, including all up to line 3; 1 event sent but not acknowledged, and possibly stored; \
             1 event not stored; the rest of the input was not sent"
        );
        assert_eq!(stats.resume_advice(), "\nresume with --skip 2; resuming may duplicate 2 events");
        assert_eq!(stats.first_failure(), Some(&(4, PublishError::Closed)));
        let summary = stats.summary("s", Duration::from_secs(1));
        assert_eq!((summary.acked_events, summary.acked_bytes, summary.duplicate_events), (3, 30, 1));
        assert_eq!(
            (summary.lanes[0].first_offset, summary.lanes[0].last_offset, summary.lanes[0].event_count),
            (0, 2, 3)
        );
        let ack_latency_ms = summary.ack_latency_ms.unwrap();
        assert!(
            (ack_latency_ms.p50 - 2.0).abs() < 0.01 && (ack_latency_ms.max - 50.0).abs() < 0.1,
            "{ack_latency_ms:?}"
        );
    }
}
