//! Records the latency and trace of a published batch.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use meridian_batch::{BatchInfo, BatchStage, BatchStageTracer, BatchView, CompletedBatchStage};
use meridian_shard::PublishAck;
use meridian_types::{ShardId, StreamId};
use tokio::time::Instant;

use meridian_transport::metrics::Metrics;

pub(crate) fn has_transactional_events(batch: &[u8]) -> bool {
    BatchView::new(batch).is_ok_and(|batch| batch.is_transactional() && !batch.is_control())
}

/// The data about a batch that is retained until its shard replies, for metrics and tracing.
#[derive(Clone)]
pub struct SentBatchInfo {
    pub stream: StreamId,
    /// The shard of this region to which the batch was routed.
    pub shard: ShardId,
    pub event_count: u32,
    pub batch_bytes: usize,
    /// Number of regions that must store the batch before it is acknowledged.
    pub min_regions: u32,
    pub(crate) received_at: Instant,
    /// The batch's encoded bytes, kept only if tracing is enabled.
    batch_for_tracing: Option<Bytes>,
}

impl SentBatchInfo {
    /// Creates the record of a validated batch that arrived at `received_at`.
    pub fn new(
        stream: StreamId,
        shard: ShardId,
        info: &BatchInfo,
        batch: &Bytes,
        received_at: Instant,
        traces: Option<&Arc<dyn BatchStageTracer>>,
    ) -> Self {
        Self {
            stream,
            shard,
            event_count: info.event_count,
            batch_bytes: batch.len(),
            min_regions: 1,
            received_at,
            batch_for_tracing: traces.map(|_| batch.clone()),
        }
    }

    /// Sets the number of regions that must store the batch.
    pub fn with_min_regions(self, min_regions: u32) -> Self {
        Self { min_regions, ..self }
    }

    /// Records the time from receipt to acknowledgement.
    pub fn record_ack(
        &self,
        ack: &PublishAck,
        metrics: &Metrics,
        traces: Option<&Arc<dyn BatchStageTracer>>,
    ) {
        let ack_latency = self.received_at.elapsed();
        let is_traced = traces.zip(self.batch_for_tracing.as_ref()).is_some_and(|(traces, batch)| {
            traces.record(CompletedBatchStage {
                stage: BatchStage::Publish,
                lane: ack.lane,
                base_offset: ack.base_offset,
                event_count: self.event_count,
                batch: batch.clone(),
                first_traced_offset: ack.base_offset,
                min_traced_timestamp: None,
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
