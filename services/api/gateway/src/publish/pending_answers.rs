//! Tracks the pending responses of a PublishBatches stream, for shards that this node leads.
//!
//! Each response is sent once: by the shard's task, on the report of the last required region, or at its deadline. None
//! needs its own task, timer or channel.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_mirror::AwaitsRegions;
use meridian_shard::{Ack, PublishError, Reject, Reply};
use meridian_wire::{ApiError, v1};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::gateway::Gateway;
use crate::gateway::tally::Handed;
use crate::publish::batch::{BatchMemory, not_in_time, publish_error};
use crate::publish::durability::FramePlace;
use crate::publish::sent_batch::SentBatch;

/// Sent responses are purged from the deadline heap when it has twice this many entries.
const ANSWERED: usize = 1024;
/// Interval at which an ended stream checks whether responses are still pending.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A response that has not been sent yet, with its reserved slot in the stream.
pub(crate) struct PendingAnswer {
    pub gateway: Gateway,
    permit: mpsc::OwnedPermit<v1::PublishBatchesResponse>,
    request_id: u64,
    /// The stream's partition count, or 0 if unknown.
    pub partitions: u32,
    /// Set once the batch is stored locally and is waiting for other regions.
    stored: Option<StoredBatch>,
    _under_way: Arc<()>,
}

struct StoredBatch {
    published: v1::PublishedBatch,
    frame: FramePlace,
    regions: u32,
}

impl PendingAnswer {
    /// Creates the pending response to a request. It holds `in_flight` until it is sent.
    pub fn new(
        gateway: Gateway,
        permit: mpsc::OwnedPermit<v1::PublishBatchesResponse>,
        request_id: u64,
        under_way: Arc<()>,
    ) -> Self {
        Self { gateway, permit, request_id, partitions: 0, stored: None, _under_way: under_way }
    }

    pub fn send(self, result: Result<v1::PublishedBatch, ApiError>) {
        use v1::publish_batches_response::Result as Answer;
        let result = match result {
            Ok(published) => Answer::Published(published),
            Err(error) => {
                self.gateway.refused(&error);
                Answer::Error(error.into())
            }
        };
        self.permit.send(v1::PublishBatchesResponse {
            request_id: self.request_id,
            result: Some(result),
            partitions: self.partitions,
        });
    }
}

impl PendingAnswer {
    /// Acknowledges the batch with the regions that store it so far.
    fn send_stored(self, stored: StoredBatch) {
        let StoredBatch { mut published, frame, regions } = stored;
        if let Some(first) = &mut published.first {
            self.gateway.place_regions(first, frame, regions);
        }
        self.send(Ok(published));
    }
}

impl Expiring for PendingAnswer {
    fn expire(mut self) {
        match self.stored.take() {
            Some(stored) => self.send_stored(stored),
            None => self.send(Err(not_in_time())),
        }
    }
}

/// A response that waits for other regions. [`Deadlines`] owns it: a strong reference would form a cycle, because the
/// response holds the gateway, which holds the board that holds this waiter.
struct AwaitedAnswer(Weak<Mutex<Option<PendingAnswer>>>);

impl AwaitsRegions for AwaitedAnswer {
    fn is_waiting(&self) -> bool {
        self.0.upgrade().is_some_and(|answer| answer.lock().is_some())
    }

    fn tell(self: Box<Self>) {
        let pending = self.0.upgrade().and_then(|answer| answer.lock().take());
        if let Some(pending) = pending {
            pending.expire();
        }
    }
}

/// A response shared by the shard and its deadline. `None` once it has been sent.
type SharedAnswer<O> = Arc<Mutex<Option<O>>>;

/// The callback through which a shard replies to a batch. It holds the batch's permits until the shard is done with it.
pub(crate) struct BatchReply {
    answer: SharedAnswer<PendingAnswer>,
    sent: SentBatch,
    handed: Option<Handed>,
    _held: BatchMemory,
}

impl BatchReply {
    pub fn new(
        answer: SharedAnswer<PendingAnswer>,
        sent: SentBatch,
        handed: Option<Handed>,
        held: BatchMemory,
    ) -> Self {
        Self { answer, sent, handed, _held: held }
    }

    fn send(&self, result: Result<Ack, Reject>) {
        match result {
            Ok(ack) if self.sent.regions > 1 => self.wait_for_regions(ack),
            result => self.send_now(result),
        }
    }

    /// Defers the response until enough regions store the batch. Its deadline still applies.
    fn wait_for_regions(&self, ack: Ack) {
        let mut answer = self.answer.lock();
        let Some(pending) = answer.as_mut() else { return };
        let (gateway, regions) = (pending.gateway.clone(), self.sent.regions);
        let frame = gateway.frame_of(&ack);
        match gateway.published(Ok(ack), &self.sent) {
            Ok(published) => pending.stored = Some(StoredBatch { published, frame, regions }),
            Err(_) => return,
        }
        drop(answer);
        let who = Box::new(AwaitedAnswer(Arc::downgrade(&self.answer)));
        gateway.board().when_in(frame.shard, frame.seq, regions as usize - 1, who);
    }

    fn send_now(&self, result: Result<Ack, Reject>) {
        let pending = self.answer.lock().take();
        if let Some(pending) = pending {
            let published = pending.gateway.published(result, &self.sent);
            pending.send(published);
        }
    }
}

impl Reply for BatchReply {
    fn is_wanted(&self) -> bool {
        self.answer.lock().is_some()
    }

    fn tell(mut self: Box<Self>, result: Result<Ack, Reject>) {
        if let Some(handed) = self.handed.take() {
            handed.answered(&result);
        }
        self.send(result);
    }
}

impl Drop for BatchReply {
    fn drop(&mut self) {
        let pending = self.answer.lock().take_if(|pending| pending.stored.is_none());
        if let Some(pending) = pending {
            pending.send(Err(publish_error(PublishError::Stopped)));
        }
    }
}

/// A value that acts when its deadline passes.
pub(crate) trait Expiring {
    /// Called when the deadline has passed.
    fn expire(self);
}

/// The deadlines of pending responses.
pub(crate) struct Deadlines<O> {
    due: BinaryHeap<Reverse<Expiry<O>>>,
    /// Fires at the earliest deadline, or before.
    timer: Option<Pin<Box<Sleep>>>,
}

struct Expiry<O> {
    at: Instant,
    answer: SharedAnswer<O>,
}

impl<O> Ord for Expiry<O> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.at.cmp(&other.at)
    }
}

impl<O> PartialOrd for Expiry<O> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<O> PartialEq for Expiry<O> {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl<O> Eq for Expiry<O> {}

impl<O> Expiry<O> {
    fn is_answered(&self) -> bool {
        self.answer.lock().is_none()
    }
}

impl<O> Default for Deadlines<O> {
    fn default() -> Self {
        Self { due: BinaryHeap::new(), timer: None }
    }
}

impl<O: Expiring> Deadlines<O> {
    /// Adds a pending response that expires at `deadline`.
    pub fn wait(&mut self, pending: O, deadline: Instant) -> SharedAnswer<O> {
        let answer = Arc::new(Mutex::new(Some(pending)));
        self.due.push(Reverse(Expiry { at: deadline, answer: answer.clone() }));
        answer
    }

    /// Returns the earliest deadline of a response that is still pending.
    fn first(&mut self) -> Option<Instant> {
        while self.due.peek().is_some_and(|Reverse(due)| due.is_answered()) {
            self.due.pop();
        }
        // A pending entry at the top of the heap hides the sent ones below it.
        if self.due.len() > 2 * ANSWERED {
            self.due.retain(|Reverse(due)| !due.is_answered());
        }
        self.due.peek().map(|Reverse(due)| due.at)
    }

    fn expire(&mut self, now: Instant) {
        while self.first().is_some_and(|at| at <= now) {
            let pending = self.due.pop().and_then(|Reverse(due)| due.answer.lock().take());
            if let Some(pending) = pending {
                pending.expire();
            }
        }
    }

    /// Awaits `future`, expiring responses in the meantime.
    pub async fn beside<T>(&mut self, other: impl Future<Output = T>) -> T {
        tokio::pin!(other);
        loop {
            tokio::select! {
                biased;
                other = &mut other => return other,
                () = self.passed() => {}
            }
        }
    }

    /// Waits for the earliest deadline and expires all entries that are due. Never resolves if there are no entries.
    pub async fn passed(&mut self) {
        let Some(first) = self.first() else { return std::future::pending().await };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(first)));
        if timer.is_elapsed() || timer.deadline() > first {
            timer.as_mut().reset(first);
        }
        timer.as_mut().await;
        self.expire(Instant::now());
    }

    /// Expires entries as they become due, until none is pending.
    pub async fn run_out(mut self) {
        while let Some(first) = self.first() {
            sleep_until(first.min(Instant::now() + LOOK_EVERY)).await;
            self.expire(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counted(Arc<Mutex<u32>>);

    impl Expiring for Counted {
        fn expire(self) {
            *self.0.lock() += 1;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_not_paid_in_time_is_given_up_once() {
        let (late, begun) = (Arc::new(Mutex::new(0)), Instant::now());
        let at = |millis| begun + Duration::from_millis(millis);
        let mut deadlines = Deadlines::default();
        let mut wait = |millis| deadlines.wait(Counted(late.clone()), at(millis));
        let (last, first, paid) = (wait(3000), wait(10), wait(20));
        drop(paid.lock().take());
        deadlines.passed().await;
        assert_eq!((Instant::now() - begun, *late.lock()), (Duration::from_millis(10), 1));
        assert!(first.lock().is_none() && last.lock().is_some());
        // A later entry may have an earlier deadline.
        let sooner = deadlines.wait(Counted(late.clone()), at(500));
        deadlines.passed().await;
        assert_eq!((Instant::now() - begun, *late.lock()), (Duration::from_millis(500), 2));
        assert!(sooner.lock().is_none());
        deadlines.run_out().await;
        assert_eq!((Instant::now() - begun, *late.lock()), (Duration::from_millis(3000), 3));
    }

    #[tokio::test(start_paused = true)]
    async fn those_that_are_paid_are_forgotten_however_long_one_waits() {
        let late = Arc::new(Mutex::new(0));
        let mut deadlines = Deadlines::default();
        let soon = Instant::now() + Duration::from_secs(1);
        let _waits = deadlines.wait(Counted(late.clone()), soon);
        for _ in 0..10 * ANSWERED {
            drop(deadlines.wait(Counted(late.clone()), soon + Duration::from_secs(1)).lock().take());
            assert_eq!(deadlines.first(), Some(soon));
            assert!(deadlines.due.len() <= 2 * ANSWERED);
        }
        deadlines.run_out().await;
        assert_eq!(*late.lock(), 1);
    }
}
