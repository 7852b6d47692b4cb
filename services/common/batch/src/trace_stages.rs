//! Defines the stages of a batch for distributed tracing, from publish to delivery, and the tracer to which each stage
//! is reported.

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

/// A traced stage, such as commit or delivery, that a batch has completed.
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
    /// The first offset to trace. Earlier events in the batch took no part in this stage.
    pub first_traced_offset: Offset,
    /// If set, events with a timestamp before this one were skipped in this stage, and are not traced.
    pub min_traced_timestamp: Option<Timestamp>,
    /// When the stage started, by this node's clock.
    pub started_at: SystemTime,
    pub duration: Duration,
    /// The stage's latency, if it was measured. It is reported only if [`BatchStageTracer::record`] does not drop the
    /// stage.
    pub latency: Option<Duration>,
}

/// A tracer that is told when a batch completes a stage, such as commit or delivery. It creates spans for the batch's
/// sampled events.
pub trait BatchStageTracer: Send + Sync {
    /// Queues a completed stage for tracing. Must not block or parse the batch, because it runs on the data path.
    /// Returns false if the stage was dropped because of overload.
    fn record(&self, step: CompletedBatchStage) -> bool;
}

/// The tracer, or `None` if tracing is off.
pub type OptionalBatchStageTracer = Option<Arc<dyn BatchStageTracer>>;
