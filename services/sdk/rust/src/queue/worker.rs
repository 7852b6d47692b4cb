//! The queue worker, which performs the effects of `core`: it receives events, runs the application's handler and
//! settles the results.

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

use super::core::{Core, Effect, Input, Leased, Rules};
use super::{Job, JobError, WorkerOptions};
use crate::client::{Channel, Client, NodeIndex, queues};
use crate::shell::{end_of, host, millis, now};
use crate::stalls::{StallReporter, StalledTransactions};
use crate::{ConsumedEvent, Header, SdkError, Stopper};

/// How long a receive call waits for the first event.
const WAIT: Duration = Duration::from_secs(20);

/// Error reasons that mean that the queue is missing, possibly only temporarily.
const IS_GONE: [Reason; 3] = [Reason::StreamNotFound, Reason::StreamRecreated, Reason::GroupNotFound];
/// How long a worker waits for a missing queue to reappear.
const GONE_FOR: Duration = Duration::from_secs(60);

/// An event and its delivery attempt number.
type Tried = (ConsumedEvent, u32);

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
    stalls: StallReporter,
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
            stalls: StallReporter::default(),
        }
    }
}

impl QueueWorker {
    /// Returns a watch channel with the stalled transactions that block the queue because their region is unreachable.
    /// New entries are also logged as warnings.
    pub fn stalled_transactions(&self) -> StalledTransactions {
        self.stalls.watch()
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
        let calls = Arc::new(Calls {
            client: self.client.clone(),
            stream: self.client.stream_ref(&self.stream).await?,
            queue: self.queue.clone(),
            worker: host(),
            worker_id: Uuid::new_v4().to_string(),
            region: Mutex::default(),
            stalls: self.stalls.clone(),
            lease_ms: millis(self.options.lease),
        });
        let rules = Rules {
            concurrency: self.options.concurrency,
            prefetch: self.options.prefetch,
            max_handling: self.options.max_handling,
        };
        let mut core = Core::new(rules, now());
        let mut functions = Functions::new(work);
        let (mut receive, mut settle) = (None, None);
        let (mut has_worked, mut gone_since, mut is_stopping, mut end) = (false, None, false, Ok(()));
        let mut input = Input::Look;
        loop {
            for effect in core.step(input, now()) {
                match effect {
                    Effect::Receive { most } => receive = Some(Arc::clone(&calls).receive(most).boxed()),
                    Effect::Settle(words) => settle = Some(Arc::clone(&calls).settle(words).boxed()),
                    Effect::Begin { number, event } => functions.begin(number, event),
                    Effect::End { number } => functions.end(number),
                }
            }
            if core.is_over(now()) {
                return end;
            }
            input = tokio::select! {
                received = end_of(&mut receive) => match received {
                    Ok(events) => {
                        (has_worked, gone_since) = (true, None);
                        Input::Received(events)
                    }
                    Err(error) => {
                        let is_gone = matches!(&error, SdkError::Refused(error) if IS_GONE.contains(&error.reason));
                        gone_since = gone_since.filter(|_| is_gone).or_else(|| is_gone.then(now));
                        // A deleted stream may be recreated soon, and a receive call then recreates the queue.
                        let may_be_back = gone_since.is_some_and(|since| now().saturating_duration_since(since) < GONE_FOR);
                        let is_passing =
                            has_worked && (may_be_back || matches!(error, SdkError::Unreachable { .. }));
                        if is_passing || is_stopping {
                            tracing::warn!(queue = self.queue, %error, "failed to receive events");
                        } else {
                            end = Err(error);
                            self.stopper.stop();
                        }
                        Input::NotReceived
                    }
                },
                settled = end_of(&mut settle) => match settled {
                    Ok(lost) => Input::Settled { lost },
                    Err(error) => {
                        tracing::warn!(queue = self.queue, %error, "failed to report the results of events to the queue");
                        Input::NotSettled
                    }
                },
                said = functions.next() => said,
                () = self.stopper.stopped(), if !is_stopping => {
                    is_stopping = true;
                    Input::Stop
                }
                () = tokio::time::sleep_until(core.look_at(now()).into()) => Input::Look,
            };
        }
    }
}

/// A job id, and the time from now that its handler needs.
type Longer = (u64, Duration);

/// The running handlers. Dropping this cancels them.
struct Functions<F> {
    work: Arc<F>,
    running: JoinSet<(u64, Result<(), JobError>)>,
    handles: HashMap<u64, AbortHandle>,
    /// The channel on which handlers request more time.
    longer: (mpsc::UnboundedSender<Longer>, mpsc::UnboundedReceiver<Longer>),
}

impl<F, R> Functions<F>
where
    F: Fn(Job) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), JobError>> + Send + 'static,
{
    fn new(work: F) -> Self {
        Self {
            work: Arc::new(work),
            running: JoinSet::new(),
            handles: HashMap::new(),
            longer: mpsc::unbounded_channel(),
        }
    }

    fn begin(&mut self, number: u64, event: Tried) {
        let job = Job::new(event, number, self.longer.0.clone());
        let work = Arc::clone(&self.work);
        let function = async move { work(job).await };
        let handle = self.running.spawn(async move {
            let end = AssertUnwindSafe(function).catch_unwind().await;
            (number, end.unwrap_or_else(|panic| Err(JobError::retry(last_words(&*panic)))))
        });
        self.handles.insert(number, handle);
    }

    fn end(&mut self, number: u64) {
        if let Some(handle) = self.handles.remove(&number) {
            tracing::warn!(
                "cancelled a handler: the handler timed out, or the worker lost the event's lease"
            );
            handle.abort();
        }
    }

    /// Waits until a handler finishes or requests more time. Cancel safe.
    async fn next(&mut self) -> Input<Tried> {
        loop {
            tokio::select! {
                Some(ended) = self.running.join_next() => {
                    // A join error means that the handler was cancelled.
                    let Ok((number, end)) = ended else { continue };
                    self.handles.remove(&number);
                    let outcome = end.map_or_else(JobError::outcome, |()| Outcome::Done(true));
                    return Input::Ended { number, outcome };
                }
                Some((number, time)) = self.longer.1.recv() => return Input::Longer { number, time },
            }
        }
    }
}

fn last_words(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("the handler panicked: {}", text.unwrap_or("no panic message"))
}

/// Turns a quota error into an empty response, after waiting for its retry delay or at most `max_wait`. Being over
/// quota never fails a worker, however long it lasts.
async fn none_for_now(status: Status, longest: Duration) -> Result<Response<v1::ReceiveResponse>, Status> {
    let error = ApiError::from_status(&status).filter(|error| error.reason == Reason::QuotaExceeded);
    let Some(error) = error else { return Err(status) };
    tracing::debug!(%error, "failed to receive events");
    tokio::time::sleep(error.retry_after.unwrap_or(longest).min(longest)).await;
    Ok(Response::new(v1::ReceiveResponse::default()))
}

/// The receive and settle calls of one worker.
struct Calls {
    client: Client,
    stream: v1::StreamRef,
    queue: String,
    worker: String,
    worker_id: String,
    /// The region that served the last `Receive`. Other regions reject the worker, unless the queue is global.
    region: Mutex<String>,
    stalls: StallReporter,
    lease_ms: u64,
}

impl Calls {
    async fn receive(self: Arc<Self>, most: usize) -> Result<Vec<Leased<Tried>>, SdkError> {
        let options = self.client.options();
        // Limit the wait, because the client also times out calls that are only waiting for events.
        let longest = WAIT.min(options.retry_for / 2);
        let is_again = AtomicBool::new(false);
        let ask = |(node, channel): (NodeIndex, Channel)| {
            // After a failure, request an immediate response instead of waiting for events.
            let wait = if is_again.swap(true, Ordering::Relaxed) { Duration::ZERO } else { longest };
            let request = v1::ReceiveRequest {
                stream: Some(self.stream.clone()),
                group: self.queue.clone(),
                worker: self.worker.clone(),
                max_events: u32::try_from(most).unwrap_or(u32::MAX),
                wait_ms: millis(wait),
                lease_ms: self.lease_ms,
                lanes: Vec::new(),
                worker_id: self.worker_id.clone(),
                region: self.region.lock().clone(),
                failed_over: node != NodeIndex(0),
            };
            async move {
                match queues(channel).receive(request).await {
                    Err(status) => none_for_now(status, longest).await,
                    received => received,
                }
            }
        };
        let answer = self.client.call_at(longest + options.attempt_timeout, ask).await?.value;
        if !answer.region.is_empty() {
            *self.region.lock() = answer.region;
        }
        self.stalls.report(answer.stalled);
        answer.events.into_iter().map(leased).collect()
    }

    /// Sends settlements, and returns for each whether its lease was lost.
    async fn settle(self: Arc<Self>, settlements: Vec<v1::Settlement>) -> Result<Vec<bool>, SdkError> {
        let request = v1::SettleRequest {
            stream: Some(self.stream.clone()),
            group: self.queue.clone(),
            settlements,
            region: self.region.lock().clone(),
        };
        let ask = |channel| {
            let request = request.clone();
            async move { queues(channel).settle(request).await }
        };
        let answer = self.client.call(self.client.options().attempt_timeout, ask).await?;
        let lost: Vec<bool> = answer.value.leases.iter().map(|lease| lease.error.is_some()).collect();
        if lost.len() != request.settlements.len() {
            return Err(SdkError::Protocol(format!(
                "received {} results for {} leases",
                lost.len(),
                request.settlements.len()
            )));
        }
        let is_done = |word: &v1::Settlement| matches!(word.outcome, Some(Outcome::Done(_)));
        let late =
            request.settlements.iter().zip(&lost).filter(|(word, lost)| **lost && is_done(word)).count();
        // After a retry, the interrupted attempt may already have settled these leases.
        if late > 0 && !answer.retried {
            tracing::warn!(
                queue = self.queue,
                late,
                "some events may be redelivered, because their leases expired before the worker completed them"
            );
        }
        Ok(lost)
    }
}

fn leased(row: v1::LeasedEvent) -> Result<Leased<Tried>, SdkError> {
    let lane = row.lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
    let (Some(lane), Some(event)) = (lane, row.event) else {
        return Err(SdkError::Protocol("a lease has no event or no lane".to_owned()));
    };
    let headers = event.headers.into_iter().map(|header| Header { key: header.key, value: header.value });
    let event = ConsumedEvent {
        lane,
        offset: Offset(event.offset),
        hlc: Hlc(row.hlc),
        timestamp: Timestamp(event.timestamp_ms),
        key: event.key,
        value: event.value,
        headers: headers.collect(),
    };
    Ok(Leased { lease: row.lease, time: Duration::from_millis(row.lease_ms), event: (event, row.tries) })
}
