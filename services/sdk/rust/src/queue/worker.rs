//! The queue worker, which receives events, runs the application's handler and reports the results. The state machine
//! in `core` decides when to do each.

use std::any::Any;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use meridian_types::{Hlc, Lane, Offset, Timestamp};
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tonic::{Response, Status};
use uuid::Uuid;

use super::core::{Effect, Input, LeasedEvent, WorkerCore, WorkerLimits};
use super::{Job, JobError, WorkerOptions};
use crate::client::{Channel, Client, NodeIndex, queue_client};
use crate::shell::{await_and_clear, hostname, to_wire_millis, tokio_now};
use crate::stalls::{StallReporter, StalledTransactions};
use crate::{ConsumedEvent, Header, SdkError, Stopper};

/// How long a receive call waits for the first event.
const MAX_RECEIVE_WAIT: Duration = Duration::from_secs(20);

/// Error reasons that indicate a missing queue, which may be recreated soon.
const QUEUE_MISSING_REASONS: [Reason; 3] =
    [Reason::StreamNotFound, Reason::StreamRecreated, Reason::GroupNotFound];
/// How long a worker waits for a missing queue to reappear.
const QUEUE_MISSING_TIMEOUT: Duration = Duration::from_secs(60);

/// An event and its delivery attempt number.
type EventWithAttemptNumber = (ConsumedEvent, u32);

/// A worker for a work queue. It runs a handler on several events concurrently, and reports each result to the queue.
///
/// ```no_run
/// # async fn make(_: &meridian_sdk::ConsumedEvent) -> std::io::Result<()> { Ok(()) }
/// # async fn example(client: meridian_sdk::Client) -> Result<(), meridian_sdk::SdkError> {
/// use meridian_sdk::{Job, WorkerOptions};
///
/// let worker = client.queue_worker("jobs", "thumbnails", WorkerOptions::default().concurrency(16));
/// let stopper = worker.stopper();
/// tokio::spawn(async move {
///     let _ = tokio::signal::ctrl_c().await;
///     stopper.stop();
/// });
/// worker
///     .run(|job: Job| async move {
///         make(&job).await?;
///         Ok(())
///     })
///     .await
/// # }
/// ```
///
/// If the handler returns an error or panics, the event is retried; see [`JobError`]. The worker renews an event's
/// lease while its handler runs. If the worker crashes, other workers receive its events when the leases expire.
///
/// A worker of a regional queue stays in that queue's region, even if the client has endpoints in other regions. A
/// worker of a global queue fails over.
pub struct QueueWorker {
    client: Client,
    stream: String,
    queue: String,
    options: WorkerOptions,
    stopper: Stopper,
    stall_reporter: StallReporter,
}

impl Client {
    /// Creates a worker for a work queue of a stream. [`QueueWorker::run`] connects, and creates the queue if it does
    /// not exist.
    pub fn queue_worker(&self, stream: &str, queue: &str, options: WorkerOptions) -> QueueWorker {
        QueueWorker {
            client: self.clone(),
            stream: stream.to_owned(),
            queue: queue.to_owned(),
            options,
            stopper: Stopper::new(),
            stall_reporter: StallReporter::default(),
        }
    }
}

impl QueueWorker {
    /// Returns a watch channel with the stalled transactions that block the queue because their region is unreachable.
    /// New entries are also logged as warnings.
    pub fn stalled_transactions(&self) -> StalledTransactions {
        self.stall_reporter.subscribe()
    }

    /// Returns a handle that stops this worker from another task or thread.
    pub fn stopper(&self) -> Stopper {
        self.stopper.clone()
    }

    /// Processes events with the handler `work` until [`Stopper::stop`] is called.
    ///
    /// On shutdown, the worker waits for running handlers. It returns unstarted events to the queue without counting an
    /// attempt. Once it has reached a node, the worker retries connection failures indefinitely.
    ///
    /// Dropping the future cancels the running handlers. Other workers receive their events when the leases expire.
    ///
    /// # Errors
    /// [`SdkError`] if the queue rejects the worker, or if no node is reachable at startup. Running handlers finish
    /// before the error is returned.
    pub async fn run<F, R>(&self, work: F) -> Result<(), SdkError>
    where
        F: Fn(Job) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), JobError>> + Send + 'static,
    {
        let rpc = Arc::new(QueueRpc {
            client: self.client.clone(),
            stream: self.client.stream_ref(&self.stream).await?,
            queue: self.queue.clone(),
            worker_hostname: hostname(),
            worker_id: Uuid::new_v4().to_string(),
            serving_region: Mutex::default(),
            stall_reporter: self.stall_reporter.clone(),
            lease_ms: to_wire_millis(self.options.lease),
        });
        let limits = WorkerLimits {
            concurrency: self.options.concurrency,
            prefetch_events: self.options.prefetch,
            handler_timeout: self.options.max_handling,
        };
        let mut core = WorkerCore::new(limits, tokio_now());
        let mut handlers = RunningHandlers::new(work);
        let (mut receive_call, mut settle_call) = (None, None);
        let (mut has_received, mut queue_missing_since, mut is_stopping, mut result) =
            (false, None, false, Ok(()));
        let mut input = Input::Tick;
        loop {
            // Stop before taking any other input, which could start the handler of a prefetched event.
            let stop = (!is_stopping && self.stopper.is_stopped()).then_some(Input::Stop);
            is_stopping |= stop.is_some();
            for effect in stop.into_iter().chain([input]).flat_map(|input| core.step(input, tokio_now())) {
                match effect {
                    Effect::Receive { max_events } => {
                        receive_call = Some(Arc::clone(&rpc).receive(max_events).boxed())
                    }
                    Effect::Settle(settlements) => {
                        settle_call = Some(Arc::clone(&rpc).settle(settlements).boxed())
                    }
                    Effect::StartHandler { job_id, event } => handlers.spawn_handler(job_id, event),
                    Effect::CancelHandler { job_id } => handlers.cancel(job_id),
                }
            }
            if core.is_finished(tokio_now()) {
                return result;
            }
            input = tokio::select! {
                receive_result = await_and_clear(&mut receive_call) => match receive_result {
                    Ok(events) => {
                        (has_received, queue_missing_since) = (true, None);
                        Input::Received(events)
                    }
                    Err(error) => {
                        let is_queue_missing = matches!(&error, SdkError::Refused(error) if QUEUE_MISSING_REASONS.contains(&error.reason));
                        queue_missing_since = queue_missing_since.filter(|_| is_queue_missing).or_else(|| is_queue_missing.then(tokio_now));
                        // If the queue is missing, keep trying for up to `QUEUE_MISSING_TIMEOUT`. Its stream may have
                        // been deleted and may soon be recreated, and the next receive call then recreates the queue.
                        let may_be_recreated = queue_missing_since.is_some_and(|since| tokio_now().saturating_duration_since(since) < QUEUE_MISSING_TIMEOUT);
                        let is_transient =
                            has_received && (may_be_recreated || matches!(error, SdkError::Unreachable { .. }));
                        if is_transient || is_stopping {
                            tracing::warn!(queue = self.queue, %error, "failed to receive events");
                        } else {
                            result = Err(error);
                            self.stopper.stop();
                        }
                        Input::ReceiveFailed
                    }
                },
                settle_result = await_and_clear(&mut settle_call) => match settle_result {
                    Ok(lease_lost_flags) => Input::Settled { lease_lost_flags },
                    Err(error) => {
                        tracing::warn!(queue = self.queue, %error, "failed to send acknowledgements, retries or rejections to the queue");
                        Input::SettleFailed
                    }
                },
                handler_input = handlers.next_input() => handler_input,
                () = self.stopper.wait_for_stop(), if !is_stopping => Input::Tick,
                () = tokio::time::sleep_until(core.next_deadline(tokio_now()).into()) => Input::Tick,
            };
        }
    }
}

/// A handler's request for more time: the job id, and how long the handler needs from now.
type DeadlineExtension = (u64, Duration);

/// The running handlers. Dropping this cancels them.
struct RunningHandlers<F> {
    handler: Arc<F>,
    running_tasks: JoinSet<(u64, Result<(), JobError>)>,
    abort_handles: HashMap<u64, AbortHandle>,
    /// The channel on which handlers request more time.
    deadline_extensions:
        (mpsc::UnboundedSender<DeadlineExtension>, mpsc::UnboundedReceiver<DeadlineExtension>),
}

impl<F, R> RunningHandlers<F>
where
    F: Fn(Job) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), JobError>> + Send + 'static,
{
    fn new(work: F) -> Self {
        Self {
            handler: Arc::new(work),
            running_tasks: JoinSet::new(),
            abort_handles: HashMap::new(),
            deadline_extensions: mpsc::unbounded_channel(),
        }
    }

    fn spawn_handler(&mut self, job_id: u64, event: EventWithAttemptNumber) {
        let job = Job::new(event, job_id, self.deadline_extensions.0.clone());
        let handler = Arc::clone(&self.handler);
        let handler_future = async move { handler(job).await };
        let abort_handle = self.running_tasks.spawn(async move {
            let result = AssertUnwindSafe(handler_future).catch_unwind().await;
            (job_id, result.unwrap_or_else(|panic| Err(JobError::retry(panic_message(&*panic)))))
        });
        self.abort_handles.insert(job_id, abort_handle);
    }

    fn cancel(&mut self, job_id: u64) {
        if let Some(handle) = self.abort_handles.remove(&job_id) {
            tracing::warn!(
                "cancelled a handler: the handler timed out, or the worker lost the event's lease"
            );
            handle.abort();
        }
    }

    /// Waits until a handler finishes or requests more time. Cancel safe.
    async fn next_input(&mut self) -> Input<EventWithAttemptNumber> {
        loop {
            tokio::select! {
                Some(join_result) = self.running_tasks.join_next() => {
                    // A join error means that the handler was cancelled.
                    let Ok((job_id, result)) = join_result else { continue };
                    self.abort_handles.remove(&job_id);
                    let outcome = result.map_or_else(JobError::into_outcome, |()| Outcome::Done(true));
                    return Input::HandlerFinished { job_id, outcome };
                }
                Some((job_id, duration)) = self.deadline_extensions.1.recv() => return Input::ExtendDeadline { job_id, duration },
            }
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let panic_text = panic.downcast_ref::<&str>().copied();
    let panic_text = panic_text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("the handler panicked: {}", panic_text.unwrap_or("no panic message"))
}

/// Turns a quota error into an empty response, so that a worker never fails for being over quota. First waits for the
/// error's retry delay, capped at `max_wait`.
async fn wait_out_quota(status: Status, max_wait: Duration) -> Result<Response<v1::ReceiveResponse>, Status> {
    let error = ApiError::from_status(&status).filter(|error| error.reason == Reason::QuotaExceeded);
    let Some(error) = error else { return Err(status) };
    tracing::debug!(%error, "failed to receive events");
    tokio::time::sleep(error.retry_after.unwrap_or(max_wait).min(max_wait)).await;
    Ok(Response::new(v1::ReceiveResponse::default()))
}

/// The receive and settle calls of one worker.
struct QueueRpc {
    client: Client,
    stream: v1::StreamRef,
    queue: String,
    worker_hostname: String,
    worker_id: String,
    /// The region that served the last `Receive`. Other regions reject the worker, unless the queue is global.
    serving_region: Mutex<String>,
    stall_reporter: StallReporter,
    lease_ms: u64,
}

impl QueueRpc {
    async fn receive(
        self: Arc<Self>,
        max_events: usize,
    ) -> Result<Vec<LeasedEvent<EventWithAttemptNumber>>, SdkError> {
        let options = self.client.options();
        // Keep the long poll shorter than the client's retry timeout, because that timeout also covers the time that a
        // call spends waiting for events.
        let max_wait = MAX_RECEIVE_WAIT.min(options.retry_for / 2);
        let is_retry = AtomicBool::new(false);
        let send_request = |(node, channel): (NodeIndex, Channel)| {
            // On a retry, ask the node to respond immediately instead of waiting for events.
            let long_poll_wait =
                if is_retry.swap(true, Ordering::Relaxed) { Duration::ZERO } else { max_wait };
            let request = v1::ReceiveRequest {
                stream: Some(self.stream.clone()),
                group: self.queue.clone(),
                worker: self.worker_hostname.clone(),
                max_events: u32::try_from(max_events).unwrap_or(u32::MAX),
                wait_ms: to_wire_millis(long_poll_wait),
                lease_ms: self.lease_ms,
                lanes: Vec::new(),
                worker_id: self.worker_id.clone(),
                region: self.serving_region.lock().clone(),
                by_topic: false,
                failed_over: node != NodeIndex(0),
            };
            async move {
                match queue_client(channel).receive(request).await {
                    Err(status) => wait_out_quota(status, max_wait).await,
                    receive_result => receive_result,
                }
            }
        };
        let response =
            self.client.call_with_node_index(max_wait + options.attempt_timeout, send_request).await?.value;
        if !response.region.is_empty() {
            *self.serving_region.lock() = response.region;
        }
        self.stall_reporter.report(response.stalled);
        response.events.into_iter().map(decode_leased_event).collect()
    }

    /// Sends settlements, and returns for each whether its lease was lost.
    async fn settle(self: Arc<Self>, settlements: Vec<v1::Settlement>) -> Result<Vec<bool>, SdkError> {
        let request = v1::SettleRequest {
            stream: Some(self.stream.clone()),
            group: self.queue.clone(),
            settlements,
            region: self.serving_region.lock().clone(),
        };
        let send = |channel| {
            let request = request.clone();
            async move { queue_client(channel).settle(request).await }
        };
        let response = self.client.call(self.client.options().attempt_timeout, send).await?;
        let is_lease_lost: Vec<bool> =
            response.value.leases.iter().map(|lease| lease.error.is_some()).collect();
        if is_lease_lost.len() != request.settlements.len() {
            return Err(SdkError::Protocol(format!(
                "received {} results for {} leases",
                is_lease_lost.len(),
                request.settlements.len()
            )));
        }
        let is_done = |settlement: &v1::Settlement| matches!(settlement.outcome, Some(Outcome::Done(_)));
        let late_ack_count = request
            .settlements
            .iter()
            .zip(&is_lease_lost)
            .filter(|(settlement, is_lease_lost)| **is_lease_lost && is_done(settlement))
            .count();
        // Do not warn if the call was retried, because the interrupted attempt may already have settled these leases.
        if late_ack_count > 0 && !response.retried {
            tracing::warn!(
                queue = self.queue,
                late_ack_count,
                "some events may be redelivered, because their leases expired before the worker completed them"
            );
        }
        Ok(is_lease_lost)
    }
}

fn decode_leased_event(wire_event: v1::LeasedEvent) -> Result<LeasedEvent<EventWithAttemptNumber>, SdkError> {
    let lane = wire_event.lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
    let (Some(lane), Some(event)) = (lane, wire_event.event) else {
        return Err(SdkError::Protocol(
            "the node sent a work queue delivery without the event or without the event's lane".to_owned(),
        ));
    };
    let headers = event.headers.into_iter().map(|header| Header { key: header.key, value: header.value });
    let event = ConsumedEvent {
        lane,
        offset: Offset(event.offset),
        hlc: Hlc(wire_event.hlc),
        timestamp: Timestamp(event.timestamp_ms),
        key: event.key,
        value: event.value,
        headers: headers.collect(),
    };
    Ok(LeasedEvent {
        lease_token: wire_event.lease,
        lease_duration: Duration::from_millis(wire_event.lease_ms),
        event: (event, wire_event.tries),
    })
}
