//! Tracks the responses that a `PublishBatches` call has yet to send, for batches in shards that this node leads.
//!
//! Each response is sent exactly once: by the shard's task, when the last required region confirms the batch, or when
//! the response's deadline passes. No response needs its own task, timer or channel, unless it waits for a failover
//! domain to confirm its batch.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_mirror::DurabilityWaiter;
use meridian_shard::{PublishAck, PublishError, PublishRejection, PublishReply};
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::gateway::Gateway;
use crate::gateway::usage_counters::PendingBatchUsage;
use crate::publish::abandon::must_abandon_batches;
use crate::publish::batch::{BatchMemoryPermits, deadline_exceeded_error, publish_error_to_api};
use crate::publish::confirm::{confirm_reply, must_confirm_reply};
use crate::publish::durability::FramePosition;
use crate::publish::sent_batch::SentBatchInfo;

/// Limits the size of the deadline heap. Once the heap has more than twice this many entries, the entries of responses
/// that were already sent are removed.
const DEADLINE_HEAP_CLEANUP_THRESHOLD: usize = 1024;
/// How often a publish stream whose requests have ended checks whether any responses are still pending.
const RESPONSE_DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A publish response that has not been sent yet. It holds a reserved slot in the gRPC response stream.
pub(crate) struct PendingResponse {
    /// Shared by the task that reads the call's requests and by its pending responses, so the reference count shows
    /// whether any response is pending.
    pub gateway: Arc<Gateway>,
    permit: mpsc::OwnedPermit<v1::PublishBatchesResponse>,
    request_id: u64,
    /// The stream's partition count, or 0 if unknown.
    pub partition_count: u32,
    /// For a home stream, its term before the batch was queued. A rejection covers the late events of earlier terms.
    pub home_term: Option<(StreamId, u16)>,
    /// Set once the batch is stored locally and is waiting for other regions.
    stored_batch: Option<Box<StoredBatch>>,
}

struct StoredBatch {
    stream: StreamId,
    published_batch: v1::PublishedBatch,
    frame: FramePosition,
    min_regions: u32,
}

impl PendingResponse {
    pub fn new(
        gateway: Arc<Gateway>,
        permit: mpsc::OwnedPermit<v1::PublishBatchesResponse>,
        request_id: u64,
    ) -> Self {
        Self { gateway, permit, request_id, partition_count: 0, home_term: None, stored_batch: None }
    }

    pub fn send(self, result: Result<v1::PublishedBatch, ApiError>) {
        use v1::publish_batches_response::Result as BatchOutcome;
        debug_assert!(
            self.stored_batch.is_none(),
            "a batch that awaits other regions is answered only by its stored acknowledgement"
        );
        let result = match result {
            Ok(published) => BatchOutcome::Published(published),
            Err(mut error) => {
                if error.reason == Reason::PartitionsChanged
                    && let Some((stream, term)) = self.home_term
                    && must_abandon_batches(&self.gateway.catalog().state(), stream)
                {
                    error = error.with("abandon_term", term);
                }
                self.gateway.record_rejection(&error);
                BatchOutcome::Error(error.into())
            }
        };
        self.permit.send(v1::PublishBatchesResponse {
            request_id: self.request_id,
            result: Some(result),
            partitions: self.partition_count,
        });
    }
}

impl PendingResponse {
    async fn send_when_confirmed(
        self,
        reply: Result<PublishAck, PublishRejection>,
        sent: SentBatchInfo,
        deadline: Instant,
    ) {
        let regions = confirm_reply(&self.gateway, &sent, &reply, deadline).await;
        let result = regions.and_then(|regions| {
            let published = self.gateway.build_publish_response(reply, &sent)?;
            Ok(v1::PublishedBatch {
                first: published.first.map(|first| v1::Position { regions, ..first }),
                ..published
            })
        });
        self.send(result);
    }

    /// Sends the acknowledgement for a stored batch, listing the regions that have stored the batch so far.
    fn acknowledge_stored_batch(self, stored: StoredBatch) {
        let StoredBatch { stream, mut published_batch, frame, min_regions } = stored;
        if let Some(first) = &mut published_batch.first {
            self.gateway.set_durable_regions(first, frame, min_regions);
        }
        let result = self.gateway.check_missing_regions(stream, published_batch);
        self.send(result);
    }
}

impl ExpiringResponse for PendingResponse {
    fn expire(mut self) {
        match self.stored_batch.take() {
            Some(stored) => self.acknowledge_stored_batch(*stored),
            None => self.send(Err(deadline_exceeded_error())),
        }
    }
}

/// A weak handle to a response that waits for other regions to store its batch. A strong reference would form a cycle,
/// because the response holds the gateway, which holds the waiters.
struct ResponseDurabilityWaiter(Weak<Mutex<Option<PendingResponse>>>);

impl DurabilityWaiter for ResponseDurabilityWaiter {
    fn is_waiting(&self) -> bool {
        self.0.upgrade().is_some_and(|response| response.lock().is_some())
    }

    fn notify(self: Box<Self>) {
        let pending = self.0.upgrade().and_then(|response| response.lock().take());
        if let Some(pending) = pending {
            pending.expire();
        }
    }
}

/// A pending response that either the shard's reply or a timeout may send. `None` once it has been sent.
type SharedResponse<O> = Arc<Mutex<Option<O>>>;

/// The callback through which a shard replies to a batch. It keeps the batch's memory reserved until the shard has
/// processed the batch.
pub(crate) struct BatchReplyCallback {
    response: SharedResponse<PendingResponse>,
    sent_batch: SentBatchInfo,
    usage: Option<PendingBatchUsage>,
    _memory: BatchMemoryPermits,
    deadline: Instant,
}

impl BatchReplyCallback {
    pub fn new(
        response: SharedResponse<PendingResponse>,
        sent_batch: SentBatchInfo,
        usage: Option<PendingBatchUsage>,
        memory: BatchMemoryPermits,
        deadline: Instant,
    ) -> Self {
        Self { response, sent_batch, usage, _memory: memory, deadline }
    }

    fn send(&self, result: Result<PublishAck, PublishRejection>) {
        let unconfirmed = self
            .response
            .lock()
            .take_if(|pending| must_confirm_reply(&pending.gateway, self.sent_batch.stream, &result));
        if let Some(pending) = unconfirmed {
            tokio::spawn(pending.send_when_confirmed(result, self.sent_batch.clone(), self.deadline));
            return;
        }
        match result {
            Ok(ack) if self.sent_batch.min_regions > 1 => self.wait_for_regions(ack),
            result => self.send_without_region_wait(result),
        }
    }

    /// Defers the response until enough regions store the batch. Its deadline still applies.
    fn wait_for_regions(&self, ack: PublishAck) {
        let mut response = self.response.lock();
        let Some(pending) = response.as_mut() else { return };
        let (gateway, min_regions) = (pending.gateway.clone(), self.sent_batch.min_regions);
        let frame = gateway.frame_position(&ack, self.sent_batch.shard);
        match gateway.build_publish_response(Ok(ack), &self.sent_batch) {
            Ok(published_batch) => {
                let stored =
                    StoredBatch { stream: self.sent_batch.stream, published_batch, frame, min_regions };
                pending.stored_batch = Some(Box::new(stored));
            }
            Err(_) => return,
        }
        drop(response);
        let waiter = Box::new(ResponseDurabilityWaiter(Arc::downgrade(&self.response)));
        gateway.notify_when_durable(frame, min_regions, waiter);
    }

    fn send_without_region_wait(&self, result: Result<PublishAck, PublishRejection>) {
        let pending_response = self.response.lock().take();
        if let Some(pending_response) = pending_response {
            let published = pending_response.gateway.build_publish_response(result, &self.sent_batch);
            pending_response.send(published);
        }
    }
}

impl PublishReply for BatchReplyCallback {
    fn is_awaited(&self) -> bool {
        self.response.lock().is_some()
    }

    fn complete(mut self: Box<Self>, result: Result<PublishAck, PublishRejection>) {
        if let Some(usage) = self.usage.take() {
            usage.record_outcome(&result);
        }
        self.send(result);
    }
}

impl Drop for BatchReplyCallback {
    fn drop(&mut self) {
        let pending_response =
            self.response.lock().take_if(|pending_response| pending_response.stored_batch.is_none());
        if let Some(pending_response) = pending_response {
            pending_response.send(Err(publish_error_to_api(PublishError::NodeStopping)));
        }
    }
}

/// A pending response that must be notified when its deadline passes.
pub(crate) trait ExpiringResponse {
    /// Called when the deadline has passed.
    fn expire(self);
}

/// The deadlines of pending responses.
pub(crate) struct ResponseDeadlines<O> {
    heap: BinaryHeap<Reverse<DeadlineEntry<O>>>,
    /// Fires no later than the earliest deadline.
    timer: Option<Pin<Box<Sleep>>>,
}

struct DeadlineEntry<O> {
    deadline: Instant,
    response: SharedResponse<O>,
}

impl<O> Ord for DeadlineEntry<O> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.deadline.cmp(&other.deadline)
    }
}

impl<O> PartialOrd for DeadlineEntry<O> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<O> PartialEq for DeadlineEntry<O> {
    fn eq(&self, other: &Self) -> bool {
        self.deadline == other.deadline
    }
}

impl<O> Eq for DeadlineEntry<O> {}

impl<O> DeadlineEntry<O> {
    fn is_sent(&self) -> bool {
        self.response.lock().is_none()
    }
}

impl<O> Default for ResponseDeadlines<O> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), timer: None }
    }
}

impl<O: ExpiringResponse> ResponseDeadlines<O> {
    /// Adds a pending response that expires at `deadline`.
    pub fn insert(&mut self, pending: O, deadline: Instant) -> SharedResponse<O> {
        let response = Arc::new(Mutex::new(Some(pending)));
        self.heap.push(Reverse(DeadlineEntry { deadline, response: response.clone() }));
        response
    }

    /// Returns the earliest deadline of a response that is still pending.
    fn earliest_deadline(&mut self) -> Option<Instant> {
        while self.heap.peek().is_some_and(|Reverse(entry)| entry.is_sent()) {
            self.heap.pop();
        }
        // Popping removes already sent responses only from the top of the heap, so they pile up below a pending
        // response. Remove them all when the heap grows large.
        if self.heap.len() > 2 * DEADLINE_HEAP_CLEANUP_THRESHOLD {
            self.heap.retain(|Reverse(entry)| !entry.is_sent());
        }
        self.heap.peek().map(|Reverse(entry)| entry.deadline)
    }

    fn expire(&mut self, now: Instant) {
        while self.earliest_deadline().is_some_and(|instant_at_ms| instant_at_ms <= now) {
            let pending = self.heap.pop().and_then(|Reverse(entry)| entry.response.lock().take());
            if let Some(pending) = pending {
                pending.expire();
            }
        }
    }

    /// Awaits `future`. Meanwhile, expires each pending response whose deadline passes.
    pub async fn expire_while_awaiting<T>(&mut self, future: impl Future<Output = T>) -> T {
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                future = &mut future => return future,
                () = self.expire_next() => {}
            }
        }
    }

    /// Waits for the earliest deadline and expires all entries that are due. Never resolves if there are no entries.
    pub async fn expire_next(&mut self) {
        let Some(next_deadline) = self.earliest_deadline() else { return std::future::pending().await };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(next_deadline)));
        if timer.is_elapsed() || timer.deadline() > next_deadline {
            timer.as_mut().reset(next_deadline);
        }
        timer.as_mut().await;
        self.expire(Instant::now());
    }

    /// Expires entries as they become due, until none is pending.
    pub async fn drain(mut self) {
        while let Some(next_deadline) = self.earliest_deadline() {
            sleep_until(next_deadline.min(Instant::now() + RESPONSE_DRAIN_POLL_INTERVAL)).await;
            self.expire(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct ExpiryCounter(Arc<Mutex<u32>>);

    impl ExpiringResponse for ExpiryCounter {
        fn expire(self) {
            *self.0.lock() += 1;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_entries_expire_once() {
        let (expired_count, started) = (Arc::new(Mutex::new(0)), Instant::now());
        let instant_at_ms = |millis| started + Duration::from_millis(millis);
        let mut deadlines = ResponseDeadlines::default();
        let mut insert_deadline_at_ms =
            |millis| deadlines.insert(ExpiryCounter(expired_count.clone()), instant_at_ms(millis));
        let (latest_entry, first, completed) =
            (insert_deadline_at_ms(3000), insert_deadline_at_ms(10), insert_deadline_at_ms(20));
        drop(completed.lock().take());
        deadlines.expire_next().await;
        assert_eq!((Instant::now() - started, *expired_count.lock()), (Duration::from_millis(10), 1));
        assert!(first.lock().is_none() && latest_entry.lock().is_some());
        // A later entry may have an earlier deadline.
        let earlier_deadline_entry =
            deadlines.insert(ExpiryCounter(expired_count.clone()), instant_at_ms(500));
        deadlines.expire_next().await;
        assert_eq!((Instant::now() - started, *expired_count.lock()), (Duration::from_millis(500), 2));
        assert!(earlier_deadline_entry.lock().is_none());
        deadlines.drain().await;
        assert_eq!((Instant::now() - started, *expired_count.lock()), (Duration::from_millis(3000), 3));
    }

    #[tokio::test(start_paused = true)]
    async fn completed_entries_are_removed_behind_pending_one() {
        let expired_count = Arc::new(Mutex::new(0));
        let mut deadlines = ResponseDeadlines::default();
        let first_deadline = Instant::now() + Duration::from_secs(1);
        let _pending = deadlines.insert(ExpiryCounter(expired_count.clone()), first_deadline);
        for _ in 0..10 * DEADLINE_HEAP_CLEANUP_THRESHOLD {
            drop(
                deadlines
                    .insert(ExpiryCounter(expired_count.clone()), first_deadline + Duration::from_secs(1))
                    .lock()
                    .take(),
            );
            assert_eq!(deadlines.earliest_deadline(), Some(first_deadline));
            assert!(deadlines.heap.len() <= 2 * DEADLINE_HEAP_CLEANUP_THRESHOLD);
        }
        deadlines.drain().await;
        assert_eq!(*expired_count.lock(), 1);
    }
}
