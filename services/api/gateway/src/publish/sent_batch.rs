//! Records the latency and trace of a published batch.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use meridian_batch::{BatchInfo, CompletedStep, StepTracer, TraceStep};
use meridian_shard::Ack;
use meridian_types::StreamId;
use tokio::time::Instant;

use meridian_transport::metrics::Metrics;

/// The data about a batch that is retained until its shard replies, for metrics and tracing.
pub struct SentBatch {
    pub stream: StreamId,
    pub event_count: u32,
    pub batch_bytes: usize,
    /// Number of regions that must store the batch before it is acknowledged.
    pub min_regions: u32,
    received_at: Instant,
    /// The batch's encoded bytes, kept only if tracing is enabled.
    traced_batch: Option<Bytes>,
}

impl SentBatch {
    /// Creates the record of a validated batch that arrived at `received_at`.
    pub fn new(
        stream: StreamId,
        info: &BatchInfo,
        batch: &Bytes,
        received_at: Instant,
        traces: Option<&Arc<dyn StepTracer>>,
    ) -> Self {
        Self {
            stream,
            event_count: info.events,
            batch_bytes: batch.len(),
            min_regions: 1,
            received_at,
            traced_batch: traces.map(|_| batch.clone()),
        }
    }

    /// Sets the number of regions that must store the batch.
    pub fn with_min_regions(self, min_regions: u32) -> Self {
        Self { min_regions, ..self }
    }

    /// Records the time from receipt to acknowledgement.
    pub fn record_ack(&self, ack: &Ack, metrics: &Metrics, traces: Option<&Arc<dyn StepTracer>>) {
        let ack_latency = self.received_at.elapsed();
        let is_traced = traces.zip(self.traced_batch.as_ref()).is_some_and(|(traces, batch)| {
            traces.record(CompletedStep {
                step: TraceStep::Publish,
                lane: ack.lane,
                base_offset: ack.base_offset,
                event_count: self.event_count,
                batch: batch.clone(),
                from_offset: ack.base_offset,
                not_before: None,
                started_at: SystemTime::now() - ack_latency,
                duration: ack_latency,
                latency: Some(ack_latency),
            })
        });
        if !is_traced {
            metrics.publish_seconds.observe(ack_latency.as_secs_f64(), None, None);
        }
    }
}
