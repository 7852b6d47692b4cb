//! The tracing queue. It passes batches to a thread that looks for traced events in them. A batch is queued at each
//! processing step (publish, commit, mirror, deliver).
//!
//! The queue is bounded by count and by bytes. When it is full, batches go untraced; senders never block.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

use meridian_batch::{BatchStageTracer, CompletedBatchStage};
use parking_lot::RwLock;

use super::losses::TelemetryLossReporter;
use crate::config::MAX_TRACE_QUEUE_BYTES;

const MAX_QUEUED_TRACE_STEPS: usize = 4096;

/// The sending half of the trace queue. The queue holds completed steps, whose batches are later inspected for events
/// that are sampled for tracing.
pub(super) struct TraceStepQueue {
    /// `None` once the queue is closed.
    sender: RwLock<Option<SyncSender<CompletedBatchStage>>>,
    /// Total size of the queued batches.
    queued_bytes: AtomicUsize,
    untraced_batch_count: AtomicU64,
}

/// The receiving half of a [`TraceStepQueue`].
pub(super) struct TraceStepReceiver {
    queue: Arc<TraceStepQueue>,
    steps: Receiver<CompletedBatchStage>,
}

impl TraceStepQueue {
    pub fn new() -> (Arc<Self>, TraceStepReceiver) {
        let (sender, steps) = sync_channel(MAX_QUEUED_TRACE_STEPS);
        let queue = Arc::new(Self {
            sender: RwLock::new(Some(sender)),
            queued_bytes: AtomicUsize::new(0),
            untraced_batch_count: AtomicU64::new(0),
        });
        (queue.clone(), TraceStepReceiver { queue, steps })
    }

    /// Closes the queue. Batches that are already queued are still inspected.
    pub fn close(&self) {
        *self.sender.write() = None;
    }
}

impl BatchStageTracer for TraceStepQueue {
    fn record(&self, step: CompletedBatchStage) -> bool {
        let sender_guard = self.sender.read();
        let Some(sender) = &*sender_guard else { return false };
        let batch_bytes = step.batch.len();
        let has_capacity = self.queued_bytes.fetch_add(batch_bytes, Ordering::Relaxed) + batch_bytes
            <= MAX_TRACE_QUEUE_BYTES;
        let is_queued = has_capacity && sender.try_send(step).is_ok();
        if !is_queued {
            self.queued_bytes.fetch_sub(batch_bytes, Ordering::Relaxed);
            self.untraced_batch_count.fetch_add(1, Ordering::Relaxed);
        }
        is_queued
    }
}

impl TraceStepReceiver {
    /// Calls `handler` for each queued batch, until the queue is closed and empty.
    pub fn for_each(self, mut handler: impl FnMut(CompletedBatchStage)) {
        let mut loss_reporter = TelemetryLossReporter::default();
        for step in self.steps {
            let batch_bytes = step.batch.len();
            handler(step);
            self.queue.queued_bytes.fetch_sub(batch_bytes, Ordering::Relaxed);
            let untraced_batch_count = self.queue.untraced_batch_count.swap(0, Ordering::Relaxed);
            if untraced_batch_count > 0
                && let Some(batches) = loss_reporter.record_loss(untraced_batch_count, Instant::now())
            {
                tracing::warn!(
                    batches,
                    "some sampled events were not traced, because event batches arrive faster than \
                     tracing can process them"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use bytes::Bytes;
    use meridian_batch::BatchStage;
    use meridian_types::{Lane, Offset};

    use super::*;

    fn commit_step(batch_bytes: usize) -> CompletedBatchStage {
        CompletedBatchStage {
            stage: BatchStage::Commit,
            lane: Lane::default(),
            base_offset: Offset(0),
            event_count: 1,
            batch: Bytes::from(vec![0; batch_bytes]),
            first_traced_offset: Offset(0),
            min_traced_timestamp: None,
            started_at: SystemTime::UNIX_EPOCH,
            duration: Duration::ZERO,
            latency: None,
        }
    }

    #[test]
    fn rejects_trace_steps_when_full_without_blocking() {
        let (queue, steps) = TraceStepQueue::new();
        assert!(queue.record(commit_step(MAX_TRACE_QUEUE_BYTES - 1)));
        assert!(!queue.record(commit_step(2)) && queue.record(commit_step(1)), "by bytes");
        for _ in 2..MAX_QUEUED_TRACE_STEPS {
            assert!(queue.record(commit_step(0)));
        }
        assert!(!queue.record(commit_step(0)), "and by number");
        queue.close();
        assert!(!queue.record(commit_step(0)));
        let mut received_steps = 0;
        steps.for_each(|_| received_steps += 1);
        assert_eq!(received_steps, MAX_QUEUED_TRACE_STEPS);
        assert_eq!(queue.queued_bytes.load(Ordering::Relaxed), 0);
    }
}
