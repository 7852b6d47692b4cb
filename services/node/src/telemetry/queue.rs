//! The queue of batch steps for the inspection thread, bounded by count and by bytes. When it is full, steps pass
//! untraced and senders never block.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

use meridian_batch::{TakenStep, Traces};
use parking_lot::RwLock;

use super::losses::Losses;
use crate::config::TRACED_BYTES;

const MOST: usize = 4096;

/// The sending half of the queue.
pub(super) struct StepQueue {
    /// `None` once the queue is closed.
    steps: RwLock<Option<SyncSender<TakenStep>>>,
    /// Total size of the queued batches.
    bytes: AtomicUsize,
    untraced: AtomicU64,
}

/// The receiving half of the queue.
pub(super) struct Steps {
    queue: Arc<StepQueue>,
    steps: Receiver<TakenStep>,
}

impl StepQueue {
    pub fn new() -> (Arc<Self>, Steps) {
        let (sender, steps) = sync_channel(MOST);
        let queue = Arc::new(Self {
            steps: RwLock::new(Some(sender)),
            bytes: AtomicUsize::new(0),
            untraced: AtomicU64::new(0),
        });
        (queue.clone(), Steps { queue, steps })
    }

    /// Rejects further steps. Queued steps are still processed.
    pub fn close(&self) {
        *self.steps.write() = None;
    }
}

impl Traces for StepQueue {
    fn take(&self, step: TakenStep) -> bool {
        let steps = self.steps.read();
        let Some(steps) = &*steps else { return false };
        let bytes = step.batch.len();
        let has_room = self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= TRACED_BYTES;
        let is_taken = has_room && steps.try_send(step).is_ok();
        if !is_taken {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.untraced.fetch_add(1, Ordering::Relaxed);
        }
        is_taken
    }
}

impl Steps {
    /// Calls `handler` for each step, until the queue is closed and empty.
    pub fn each(self, mut look: impl FnMut(TakenStep)) {
        let mut losses = Losses::default();
        for step in self.steps {
            let bytes = step.batch.len();
            look(step);
            self.queue.bytes.fetch_sub(bytes, Ordering::Relaxed);
            let untraced = self.queue.untraced.swap(0, Ordering::Relaxed);
            if untraced > 0
                && let Some(batches) = losses.lost(untraced, Instant::now())
            {
                tracing::warn!(
                    batches,
                    "some sampled events were not traced, because batches arrive faster than this node \
                     can scan them"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use bytes::Bytes;
    use meridian_batch::Step;
    use meridian_types::{Lane, Offset};

    use super::*;

    fn step(bytes: usize) -> TakenStep {
        TakenStep {
            step: Step::Commit,
            lane: Lane::default(),
            base: Offset(0),
            events: 1,
            batch: Bytes::from(vec![0; bytes]),
            from: Offset(0),
            not_before: None,
            began: SystemTime::UNIX_EPOCH,
            took: Duration::ZERO,
            latency: None,
        }
    }

    #[test]
    fn it_is_bounded_and_nobody_waits() {
        let (queue, steps) = StepQueue::new();
        assert!(queue.take(step(TRACED_BYTES - 1)));
        assert!(!queue.take(step(2)) && queue.take(step(1)), "by bytes");
        for _ in 2..MOST {
            assert!(queue.take(step(0)));
        }
        assert!(!queue.take(step(0)), "and by number");
        queue.close();
        assert!(!queue.take(step(0)));
        let mut looked_at = 0;
        steps.each(|_| looked_at += 1);
        assert_eq!(looked_at, MOST);
        assert_eq!(queue.bytes.load(Ordering::Relaxed), 0);
    }
}
