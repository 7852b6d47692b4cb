//! The steps of a batch from publisher to subscribers, as reported for tracing.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use meridian_types::{Lane, Offset, Timestamp};

/// A stage in the life of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BatchStage {
    /// A gateway accepted and acknowledged the batch.
    Publish,
    /// The batch is on disk at a majority of the replicas in its origin region.
    Commit,
    /// The batch is on disk at a majority of the replicas in another region.
    Mirror,
    /// The batch was sent to a subscriber.
    Deliver,
}

/// A traced step, such as a commit or a delivery, that a batch has completed.
#[derive(Clone, Debug)]
pub struct CompletedBatchStage {
    pub stage: BatchStage,
    pub lane: Lane,
    /// The offset of the batch's first event.
    pub base_offset: Offset,
    /// The number of events in the batch.
    pub event_count: u32,
    /// The encoded batch, as stored.
    pub batch: Bytes,
    /// The first offset to trace. Earlier events in the batch were not published, committed, mirrored or delivered in
    /// this step.
    pub first_traced_offset: Offset,
    /// If set, the step skipped the batch's events with an earlier timestamp, so those events are not traced.
    pub min_traced_timestamp: Option<Timestamp>,
    /// The start of the step, by this node's clock.
    pub started_at: SystemTime,
    pub duration: Duration,
    /// The step's latency, if it was measured. The tracer reports this value only if [`BatchStageTracer::record`] does not drop
    /// the step.
    pub latency: Option<Duration>,
}

/// A tracer. It is told when a batch completes a step (a stage between publisher and subscribers), and creates spans
/// for the batch's sampled events.
pub trait BatchStageTracer: Send + Sync {
    /// Queues a completed step for tracing. Must not block or parse the batch, because it runs on the data path.
    /// Returns false if the step was dropped because of overload.
    fn record(&self, step: CompletedBatchStage) -> bool;
}

/// The tracer, or `None` if tracing is off.
pub type OptionalBatchStageTracer = Option<Arc<dyn BatchStageTracer>>;
