//! What is kept of a batch until its shard answers, to count and to trace it.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use meridian_batch::{BatchInfo, Step, TakenStep, Traces};
use meridian_shard::Ack;
use meridian_types::StreamId;
use tokio::time::Instant;

use meridian_transport::metrics::Metrics;

/// See the module.
pub struct SentBatch {
    pub stream: StreamId,
    pub events: u32,
    pub bytes: usize,
    /// How many regions are to have it before its client hears of it.
    pub regions: u32,
    begun: Instant,
    /// The batch itself, where events are traced.
    traced: Option<Bytes>,
}

impl SentBatch {
    /// A valid batch, taken at `begun`.
    pub fn new(
        stream: StreamId,
        info: &BatchInfo,
        batch: &Bytes,
        begun: Instant,
        traces: Option<&Arc<dyn Traces>>,
    ) -> Self {
        Self {
            stream,
            events: info.events,
            bytes: batch.len(),
            regions: 1,
            begun,
            traced: traces.map(|_| batch.clone()),
        }
    }

    /// The same, to be in so many regions.
    pub fn for_regions(self, regions: u32) -> Self {
        Self { regions, ..self }
    }

    /// Shows how long it took until its acknowledgement.
    pub fn acknowledged(&self, ack: &Ack, metrics: &Metrics, traces: Option<&Arc<dyn Traces>>) {
        let took = self.begun.elapsed();
        let is_taken = traces.zip(self.traced.as_ref()).is_some_and(|(traces, batch)| {
            traces.take(TakenStep {
                step: Step::Publish,
                lane: ack.lane,
                base: ack.base_offset,
                events: self.events,
                batch: batch.clone(),
                from: ack.base_offset,
                not_before: None,
                began: SystemTime::now() - took,
                took,
                latency: Some(took),
            })
        });
        if !is_taken {
            metrics.publish_seconds.observe(took.as_secs_f64(), None, None);
        }
    }
}
