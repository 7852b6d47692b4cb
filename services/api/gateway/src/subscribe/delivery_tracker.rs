//! Records end-to-end latency and traces for the batches sent to a subscriber.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use meridian_batch::{BatchStage, BatchStageTracer, CompletedBatchStage};
use meridian_types::{Clock, Hlc, Lane, Offset, StreamId, Timestamp};

use crate::gateway::Gateway;
use crate::gateway::observed_clients::ClientRole;
use meridian_reads::lane_read::LaneBatch;
use meridian_transport::metrics::Metrics;

/// Adds events delivered to a gRPC or Kafka consumer to the metrics of the node and of the stream.
pub fn count_delivered_events(gateway: &Gateway, stream: StreamId, events: u64, bytes: u64) {
    gateway.metrics().delivered_events.inc_by(events);
    gateway.metrics().delivered_bytes.inc_by(bytes);
    gateway.stream_counter_table().for_stream(stream).record_delivered(events, bytes);
    gateway.observe_client(stream, ClientRole::Consumer);
}

/// Tracks the batches from one read of a lane until they are sent.
pub(crate) struct DeliveryTracker {
    lane: Lane,
    /// Events older than this are filtered out.
    min_event_time: Option<Timestamp>,
    /// The tracer and the time at which delivery of these batches started.
    tracer_and_start_time: Option<(Arc<dyn BatchStageTracer>, SystemTime)>,
    batches: Vec<TrackedBatch>,
}

struct TrackedBatch {
    hlc: Hlc,
    base_offset: Offset,
    first_delivered_offset: Offset,
    event_count: u32,
    /// The encoded batch. Retained only if tracing is enabled.
    batch_for_tracing: Option<Bytes>,
}

impl DeliveryTracker {
    pub fn new(
        lane: Lane,
        min_event_time: Option<Timestamp>,
        traces: Option<&Arc<dyn BatchStageTracer>>,
    ) -> Self {
        let traces = traces.map(|traces| (traces.clone(), SystemTime::now()));
        Self { lane, min_event_time, tracer_and_start_time: traces, batches: Vec::new() }
    }

    /// Adds a batch whose events are delivered from offset `first_delivered_offset` onwards.
    pub fn add_batch(&mut self, batch: &LaneBatch, first_delivered_offset: Offset) {
        let batch_for_tracing = self.tracer_and_start_time.as_ref().map(|_| batch.batch.clone());
        let (hlc, base_offset, event_count) = (Hlc(batch.hlc), batch.base_offset, batch.event_count);
        self.batches.push(TrackedBatch {
            hlc,
            base_offset,
            first_delivered_offset,
            event_count,
            batch_for_tracing,
        });
    }

    /// Records that the batches were sent. Batches published before `subscribed_at` are excluded from the latency
    /// metric.
    pub fn record_sent(self, subscribed_at: Timestamp, clock: &dyn Clock, metrics: &Metrics) {
        let now = clock.now();
        for TrackedBatch { hlc, base_offset, first_delivered_offset, event_count, batch_for_tracing } in
            self.batches
        {
            let published_at = hlc.time();
            let batch_age = Duration::from_millis(now.0.saturating_sub(published_at.0));
            let latency = (published_at >= subscribed_at).then_some(batch_age);
            let is_traced = self.tracer_and_start_time.as_ref().zip(batch_for_tracing).is_some_and(
                |((traces, delivery_start), batch)| {
                    traces.record(CompletedBatchStage {
                        stage: BatchStage::Deliver,
                        lane: self.lane,
                        base_offset,
                        event_count,
                        batch,
                        first_traced_offset: first_delivered_offset,
                        min_traced_timestamp: self.min_event_time,
                        started_at: *delivery_start,
                        duration: delivery_start.elapsed().unwrap_or_default(),
                        latency,
                    })
                },
            );
            if let Some(latency) = latency.filter(|_| !is_traced) {
                metrics.end_to_end_seconds.observe(latency.as_secs_f64(), None, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::ManualClock;
    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct RecordingTracer(Mutex<Vec<CompletedBatchStage>>);

    impl BatchStageTracer for RecordingTracer {
        fn record(&self, step: CompletedBatchStage) -> bool {
            self.0.lock().push(step);
            self.0.lock().len() == 1
        }
    }

    fn batch(base: u64, published_at: u64) -> LaneBatch {
        let hlc = Hlc::at(Timestamp(published_at)).0;
        LaneBatch {
            hole_len: 0,
            base_offset: Offset(base),
            event_count: 2,
            hlc,
            batch: Bytes::from_static(b"batch"),
            transaction_status: Default::default(),
        }
    }

    /// Returns the count and the sum, in seconds, of the end-to-end latency histogram.
    fn latency_count_and_sum(metrics: &Metrics) -> (String, String) {
        let metrics_text = metrics.encode();
        let metric_value = |name: &str| {
            let metric_line = metrics_text.lines().find_map(|metric_line| metric_line.strip_prefix(name));
            metric_line.map(|value| value.trim().to_owned()).unwrap_or_default()
        };
        (metric_value("meridian_end_to_end_seconds_count"), metric_value("meridian_end_to_end_seconds_sum"))
    }

    #[test]
    fn measures_only_batches_published_after_subscribing() {
        let (metrics, clock) = (Metrics::default(), ManualClock::new(Timestamp(5_000)));
        let mut tracker = DeliveryTracker::new(Lane::default(), None, None);
        for (base, published_at) in [(0, 999), (2, 1_000), (4, 4_500), (6, 5_001)] {
            tracker.add_batch(&batch(base, published_at), Offset(base));
        }
        tracker.record_sent(Timestamp(1_000), &clock, &metrics);
        assert_eq!(latency_count_and_sum(&metrics), ("3".to_owned(), "4.5".to_owned()));
    }

    #[test]
    fn traced_batches_are_measured_by_the_tracer() {
        let (metrics, clock) = (Metrics::default(), ManualClock::new(Timestamp(5_000)));
        let recorder = Arc::new(RecordingTracer::default());
        let traces: Arc<dyn BatchStageTracer> = recorder.clone();
        let mut tracker = DeliveryTracker::new(Lane::default(), Some(Timestamp(7)), Some(&traces));
        tracker.add_batch(&batch(0, 4_000), Offset(1));
        tracker.add_batch(&batch(2, 3_000), Offset(2));
        tracker.record_sent(Timestamp(0), &clock, &metrics);
        assert_eq!(
            latency_count_and_sum(&metrics),
            ("1".to_owned(), "2.0".to_owned()),
            "the one that was not taken"
        );
        let recorder = recorder.0.lock();
        let first_step = &recorder[0];
        assert_eq!(
            (first_step.stage, first_step.base_offset, first_step.first_traced_offset),
            (BatchStage::Deliver, Offset(0), Offset(1))
        );
        assert_eq!(
            (first_step.min_traced_timestamp, first_step.latency),
            (Some(Timestamp(7)), Some(Duration::from_secs(1)))
        );
    }
}
