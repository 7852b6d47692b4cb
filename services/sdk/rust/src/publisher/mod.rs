//! The [`Publisher`], which applications use to publish events. It queues events in a state machine (`core`), and
//! background tasks send them.

mod core;
#[cfg(test)]
mod core_tests;
mod durability;
mod endpoint_regions;
mod error;
mod event;
mod failover;
mod outgoing;
mod partition;
mod receipt;
mod task;
mod timer;
mod wake;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::{Notify, Semaphore, TryAcquireError, watch};
use tokio::task::JoinHandle;
use tokio::task::coop::consume_budget;

use self::core::{PublisherCore, PublisherSettings};
use self::durability::DurabilityRequirement;
pub use self::error::{PublishError, Stored};
use self::event::PreparedEvent;
pub use self::event::{Ack, Event};
pub use self::failover::Failover;
use self::failover::{FailoverRegions, ReachableRegion};
pub use self::receipt::Delivery;
use self::receipt::{AcceptedEvent, BatchOutcomeSender, FlushedBatches};
use self::wake::PublisherTaskWakers;
use crate::client::Client;
use crate::shell;
use crate::{PublisherOptions, SdkError};

/// The bookkeeping overhead of one event, counted against the publisher's memory limit. It covers the `Delivery`
/// future, the waiter and a share of the batch header.
const EVENT_OVERHEAD_BYTES: usize = 128;
/// The overhead of an event with an idempotency key, which is queued unencoded and has an outcome of its own.
const IDEMPOTENT_EVENT_OVERHEAD_BYTES: usize = 512;
/// The smallest publisher buffer. It fits an event of 1 MiB and the batch that carries it.
const MIN_PUBLISHER_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// An idempotent producer for one stream. Create one with [`Client::publisher`].
///
/// Each event is stored exactly once, even if connections or nodes fail. The events of a partition are stored in the
/// order in which they were sent.
///
/// Dropping the publisher abandons unacknowledged events, so call [`Publisher::flush`] first.
///
/// # Idempotency keys
///
/// Events with an [idempotency key](Event::with_idempotency_key) are sent in calls of their own. To preserve the order,
/// a switch between events with and without such a key waits for the earlier acknowledgements.
///
/// # Stream changes
///
/// If partitions are added, the publisher preserves the order of each key. It waits until all earlier events are stored
/// before it sends an event to the key's new partition.
///
/// If the stream is deleted and recreated, the publisher continues in the new stream. Events that may have been stored
/// in the old stream fail with an error; all other events go to the new stream.
#[doc(alias = "Producer")]
pub struct Publisher {
    shared: Arc<SharedPublisherState>,
    tasks: Vec<JoinHandle<()>>,
}

/// An error from [`Publisher::try_send`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrySendError {
    /// The publisher's buffer is full. Contains the rejected event.
    #[error(
        "the publisher's buffer is full of unacknowledged events; retry later, or use `send`, which \
         waits for space"
    )]
    Full(Box<Event>),
    /// The event exceeds a limit, or the publisher has stopped.
    #[error(transparent)]
    Failed(#[from] PublishError),
}

pub(super) struct SharedPublisherState {
    core: Mutex<PublisherCore<BatchOutcomeSender>>,
    /// The client of the region currently published to.
    region_client: watch::Sender<Client>,
    /// Limits the memory of unacknowledged events. One permit is one byte.
    unacked_byte_permits: Semaphore,
    wakers: PublisherTaskWakers,
    /// Signals that a producer session may be needed.
    session_needed: Notify,
    /// Signals that events with idempotency keys may be ready to be sent.
    idempotent_call_ready: Notify,
    /// Signals that acknowledgements or errors were delivered to waiting callers.
    outcomes_delivered: Notify,
    /// The first failure since the last flush.
    first_failure: Mutex<Option<PublishError>>,
    /// Signals that an event names an unknown partition, so the partition count must be refreshed.
    partition_refresh_needed: Notify,
    /// Counts the completed refreshes of the partition count.
    partition_refresh_count: watch::Sender<u64>,
}

impl Publisher {
    pub(crate) async fn open(
        client: Client,
        stream: &str,
        options: PublisherOptions,
    ) -> Result<Self, PublishError> {
        let stream_metadata = client.admin().get_stream_to("publish", stream).await?;
        Self::start(
            FailoverRegions::single_region(client, stream),
            ReachableRegion::new(0, &stream_metadata),
            options,
        )
        .await
    }

    /// Starts the publisher and its tasks. `stream_info` describes the stream in the initial region.
    async fn start(
        regions: FailoverRegions,
        stream_info: ReachableRegion,
        options: PublisherOptions,
    ) -> Result<Self, PublishError> {
        let (client, stream) = (regions.client().clone(), regions.stream().to_owned());
        let stream_ref = client.stream_ref(&stream).await?;
        let partition_count = stream_info.partition_count;
        if partition_count == 0 || partition_count > meridian_types::limits::PARTITIONS {
            return Err(
                SdkError::Protocol(format!("stream {stream} has {partition_count} partitions")).into()
            );
        }
        let settings = PublisherSettings {
            can_fail_over: regions.failover_deadline(shell::tokio_now()).is_some(),
            stream: stream_ref,
            stream_id: stream_info.stream_id,
            partition_count,
            codec: options.codec,
            max_batch_bytes: options.batch_bytes,
            max_event_bytes: stream_info.max_event_bytes,
            progress_timeout: options.progress_timeout.min(crate::shell::MAX_CONFIGURED_DURATION),
            response_timeout: options.answer_timeout,
            session_idle_timeout: options.session_idle,
            min_backoff: client.options().min_backoff,
            max_backoff: client.options().max_backoff,
        };
        client.wait_for_discovery(stream_info.stream_id, partition_count).await;
        let memory_limit_bytes = options.memory_bytes.clamp(MIN_PUBLISHER_BUFFER_BYTES, u32::MAX as usize);
        let rng = StdRng::from_rng(&mut rand::rng());
        let shared = Arc::new(SharedPublisherState {
            core: Mutex::new(PublisherCore::new(settings, shell::tokio_now(), rng)),
            region_client: watch::Sender::new(client),
            unacked_byte_permits: Semaphore::new(memory_limit_bytes),
            wakers: PublisherTaskWakers::default(),
            session_needed: Notify::new(),
            idempotent_call_ready: Notify::new(),
            outcomes_delivered: Notify::new(),
            first_failure: Mutex::new(None),
            partition_refresh_needed: Notify::new(),
            partition_refresh_count: watch::Sender::new(0),
        });
        let refresh_partition_count =
            move |shared, client| task::refresh_partition_count(shared, client, stream.clone());
        let tasks = vec![
            tokio::spawn(task::send_batches(Arc::clone(&shared), regions)),
            tokio::spawn(task::run_in_current_region(Arc::clone(&shared), task::fetch_producer_sessions)),
            tokio::spawn(task::run_in_current_region(Arc::clone(&shared), refresh_partition_count)),
        ];
        Ok(Self { shared, tasks })
    }

    /// Delays each acknowledgement until the event is on disk in `regions` regions, including the region that it is
    /// published to.
    ///
    /// If `timeout` (at most 30 s) expires first, the event is still acknowledged: it is stored, and mirroring
    /// continues. [`Ack::regions`] then lists fewer regions, and [`Delivery::missing_regions`] returns the shortfall.
    /// To wait longer, call [`Client::await_durable`].
    #[must_use]
    #[doc(alias("min_regions", "acks"))]
    pub fn in_regions(self, regions: u32, timeout: Duration) -> Self {
        self.shared.core.lock().set_durability(DurabilityRequirement::new(regions, timeout));
        self
    }

    /// Returns the stream's last known partition count.
    pub fn partitions(&self) -> u32 {
        self.shared.core.lock().partition_count()
    }

    /// Returns the maximum event size, in bytes of key, value and headers. This is the stream's limit at the time the
    /// publisher was created.
    #[doc(alias = "max_event_size")]
    pub fn event_bytes(&self) -> usize {
        self.shared.core.lock().max_event_bytes()
    }

    /// Queues an event, waiting for buffer space if necessary. Returns a [`Delivery`], which resolves to the
    /// acknowledgement.
    ///
    /// Events that one task sends in sequence keep their order within a partition.
    ///
    /// # Errors
    /// [`PublishError`] if the event exceeds a limit or the publisher has stopped.
    pub async fn send(&self, event: Event) -> Result<Delivery, PublishError> {
        let event = event.with_current_trace();
        // Yield occasionally, so that a caller that never has to wait does not starve other tasks.
        consume_budget().await;
        let memory_cost_bytes = event_memory_cost_bytes(&event);
        let event = event.prepare()?;
        let permit = match self.shared.unacked_byte_permits.try_acquire_many(memory_cost_bytes) {
            Err(TryAcquireError::NoPermits) => {
                self.shared.unacked_byte_permits.acquire_many(memory_cost_bytes).await.ok()
            }
            permit => permit.ok(),
        };
        let permit = permit.ok_or_else(|| self.shared.closed_error())?;
        if event.partition.is_some_and(|partition| partition.0 >= self.partitions()) {
            // Partitions may have been added while the publisher was idle, so wait for a metadata refresh.
            let mut refresh_count_rx = self.shared.partition_refresh_count.subscribe();
            self.shared.partition_refresh_needed.notify_one();
            let _ = refresh_count_rx.changed().await;
        }
        let delivery = self.enqueue(event, memory_cost_bytes)?;
        permit.forget();
        Ok(delivery)
    }

    /// Like [`Publisher::send`], but fails instead of waiting if the buffer is full.
    ///
    /// # Errors
    /// [`TrySendError::Full`], with the event, if the buffer is full. [`TrySendError::Failed`] if the event exceeds a
    /// limit or the publisher has stopped.
    pub fn try_send(&self, event: Event) -> Result<Delivery, TrySendError> {
        let event = event.with_current_trace();
        let memory_cost_bytes = event_memory_cost_bytes(&event);
        let permit = match self.shared.unacked_byte_permits.try_acquire_many(memory_cost_bytes) {
            Ok(permit) => permit,
            Err(TryAcquireError::NoPermits) => return Err(TrySendError::Full(Box::new(event))),
            Err(TryAcquireError::Closed) => return Err(self.shared.closed_error().into()),
        };
        let result = self.enqueue(event.prepare()?, memory_cost_bytes);
        match &result {
            Ok(_) => permit.forget(),
            // Refresh the partition count, so that a later call may succeed.
            Err(PublishError::NoSuchPartition { .. }) => self.shared.partition_refresh_needed.notify_one(),
            Err(_) => {}
        }
        Ok(result?)
    }

    /// Queues an event whose memory is already reserved.
    fn enqueue(&self, event: PreparedEvent, memory_cost_bytes: u32) -> Result<Delivery, PublishError> {
        let now = shell::tokio_now();
        let accepted_event =
            AcceptedEvent { accepted_at: now, memory_cost_bytes: memory_cost_bytes as usize };
        let mut core = self.shared.core.lock();
        if event.idempotency_key.is_some() || core.has_backlog() {
            let delivery = core.push_to_backlog(now, event, accepted_event)?;
            if core.pending_event_count() == 1 {
                self.shared.idempotent_call_ready.notify_one();
            }
            return Ok(delivery);
        }
        let push_result = core.push(now, &event.event, event.partition, accepted_event);
        drop(core);
        let push_result = push_result?;
        if let Some(node) = push_result.node_to_wake {
            self.shared.wakers.wake_node(node, push_result.is_send_blocked);
        }
        Ok(push_result.result_handle)
    }

    /// Waits until every event that was sent before this call has been acknowledged or has failed. Other tasks can
    /// continue to send.
    ///
    /// # Errors
    /// The error of the first event that failed since the last flush.
    pub async fn flush(&self) -> Result<(), PublishError> {
        let mut batches = FlushedBatches::new(self.shared.core.lock().pending_waiters());
        loop {
            let outcome_signal = self.shared.outcomes_delivered.notified();
            tokio::pin!(outcome_signal);
            outcome_signal.as_mut().enable();
            if batches.check_resolved() {
                break;
            }
            outcome_signal.await;
        }
        // Deliver the core's latest acknowledgements and errors first, so that the flush reports all failures.
        self.shared.deliver_outcomes(shell::tokio_now());
        // A concurrent flush may have taken the failure of one of these batches.
        self.shared.first_failure.lock().take().or(batches.failure).map_or(Ok(()), Err)
    }

    /// Returns the number of events that are neither acknowledged nor failed yet.
    pub fn unacknowledged(&self) -> u64 {
        self.shared.core.lock().pending_event_count()
    }

    /// Returns the transient error that the publisher is currently retrying, if any.
    #[doc(alias = "last_error")]
    pub fn trouble(&self) -> Option<String> {
        self.shared.core.lock().last_error().map(str::to_owned)
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
        self.shared.core.lock().fail_all(shell::tokio_now(), PublishError::Closed);
        self.shared.deliver_outcomes(shell::tokio_now());
    }
}

impl SharedPublisherState {
    /// Delivers the core's acknowledgements and errors to the waiting callers, and releases the memory of those events.
    fn deliver_outcomes(&self, now: Instant) {
        // Hold the lock throughout, so that a flush that sees no pending events also sees all their failures.
        let mut failure = self.first_failure.lock();
        let (outcomes, has_failed) = {
            let mut core = self.core.lock();
            if core.is_idempotent_call_ready() {
                self.idempotent_call_ready.notify_one();
            }
            (core.take_outcomes(), core.fatal_error().is_some())
        };
        let has_outcomes = !outcomes.is_empty();
        let mut released_bytes = 0;
        for outcome in outcomes {
            if let Err(error) = &outcome.result {
                failure.get_or_insert_with(|| error.clone());
            }
            released_bytes += outcome.waiters.resolve(now, outcome.result);
        }
        self.unacked_byte_permits.add_permits(released_bytes);
        if has_failed {
            self.unacked_byte_permits.close();
        }
        if has_outcomes || has_failed {
            self.outcomes_delivered.notify_waiters();
        }
    }

    fn closed_error(&self) -> PublishError {
        self.core.lock().fatal_error().map_or(PublishError::Closed, PublishError::for_event_after_stop)
    }
}

/// Returns the memory charged for an event. It is capped, so that a large event never waits for more space than exists.
fn event_memory_cost_bytes(event: &Event) -> u32 {
    let overhead_bytes =
        if event.has_idempotency_key() { IDEMPOTENT_EVENT_OVERHEAD_BYTES } else { EVENT_OVERHEAD_BYTES };
    (event.size_bytes() + overhead_bytes).min(MIN_PUBLISHER_BUFFER_BYTES) as u32
}
