//! Records the latency and trace of a published batch.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use meridian_batch::{BatchInfo, CompletedStep, Step, Traces};
use meridian_shard::Ack;
use meridian_types::StreamId;
use tokio::time::Instant;

use meridian_transport::metrics::Metrics;

/// The data about a batch that is retained until its shard replies, for metrics and tracing.
pub struct SentBatch {
    pub stream: StreamId,
    pub events: u32,
    pub bytes: usize,
    /// Number of regions that must store the batch before it is acknowledged.
    pub regions: u32,
    started: Instant,
    /// The batch itself, if tracing is enabled.
    traced: Option<Bytes>,
}

impl SentBatch {
    /// Creates the record of a validated batch that arrived at `received_at`.
    pub fn new(
        stream: StreamId,
        info: &BatchInfo,
        batch: &Bytes,
        started: Instant,
        traces: Option<&Arc<dyn Traces>>,
    ) -> Self {
        Self {
            stream,
            events: info.events,
            bytes: batch.len(),
            regions: 1,
            started,
            traced: traces.map(|_| batch.clone()),
        }
    }

    /// Sets the number of regions that must store the batch.
    pub fn with_regions(self, regions: u32) -> Self {
        Self { regions, ..self }
    }

    /// Records the time from receipt to acknowledgement.
    pub fn record_ack(&self, ack: &Ack, metrics: &Metrics, traces: Option<&Arc<dyn Traces>>) {
        let elapsed = self.started.elapsed();
        let is_traced = traces.zip(self.traced.as_ref()).is_some_and(|(traces, batch)| {
            traces.record(CompletedStep {
                step: Step::Publish,
                lane: ack.lane,
                base: ack.base_offset,
                events: self.events,
                batch: batch.clone(),
                from: ack.base_offset,
                not_before: None,
                started_at: SystemTime::now() - elapsed,
                duration: elapsed,
                latency: Some(elapsed),
            })
        });
        if !is_traced {
            metrics.publish_seconds.observe(elapsed.as_secs_f64(), None, None);
        }
    }
}
