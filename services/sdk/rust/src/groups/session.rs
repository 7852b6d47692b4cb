//! Sends a consumer group member's heartbeats and commits from a background task.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_types::{Cursor, Hlc, Partition, RegionId, StreamId};
use meridian_wire::v1;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tonic::{Response, Status};
use uuid::Uuid;

use super::member::{Member, MemberConfig};
use super::member_io::{AssignedPartition, Assignment, CommitOutcome, Effect, Heartbeat, Input};
use super::region::MemberRegionTracker;
use super::{GroupError, GroupOptions, options};
use crate::SdkError;
use crate::client::{Channel, Client, NodeIndex, group_client};
use crate::shell::{MAX_CONFIGURED_DURATION, await_and_clear, hostname, to_wire_millis, tokio_now};

/// A handle that stops a [`GroupConsumer`](crate::GroupConsumer) or [`QueueWorker`](crate::QueueWorker) from another
/// task or thread, such as a signal handler.
#[derive(Clone, Debug)]
#[doc(alias = "ShutdownHandle")]
pub struct Stopper {
    wake_signal: Arc<ApplicationWakeSignal>,
}

impl Stopper {
    pub(crate) fn new() -> Self {
        Self { wake_signal: Arc::default() }
    }

    /// Requests a graceful shutdown.
    ///
    /// A consumer's `next` method then returns `None`, and you should close the consumer. A worker finishes the events
    /// that it is processing.
    pub fn stop(&self) {
        self.wake_signal.is_stopped.store(true, Ordering::Release);
        self.wake_signal.notify.notify_one();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.wake_signal.is_stopped.load(Ordering::Acquire)
    }

    /// Waits until `stop` is called. Cancel-safe.
    pub(crate) async fn wait_for_stop(&self) {
        while !self.is_stopped() {
            self.wake_signal.notify.notified().await;
        }
        // Pass the wake-up on to any other waiter.
        self.wake_signal.notify.notify_one();
    }
}

/// Wakes the application while it waits for an event.
#[derive(Debug, Default)]
struct ApplicationWakeSignal {
    is_stopped: AtomicBool,
    notify: Notify,
}

/// A guard that leaves the group if a join is cancelled. The group may already have registered the member, and the
/// other members would otherwise wait for that member's session to expire.
struct LeaveGroupOnDrop(Option<Arc<GroupSession>>);

impl Drop for LeaveGroupOnDrop {
    fn drop(&mut self) {
        // A static member (one with an instance ID) does not leave the group, because it is expected to return and
        // resume its assignment.
        let session = self.0.take().filter(|session| session.request_template.instance.is_empty());
        if let (Some(session), Ok(runtime)) = (session, Handle::try_current()) {
            // Ignore a failure, since the caller has already given up.
            runtime.spawn(async move {
                let _ = session.send_final_heartbeat().await;
            });
        }
    }
}

/// The state shared by the application and the background task.
pub(super) struct GroupSession {
    client: Client,
    /// The fields that are the same in every heartbeat.
    request_template: v1::HeartbeatRequest,
    member: Mutex<Member>,
    region_tracker: MemberRegionTracker,
    /// Serialises commits, so that an older one cannot overwrite a newer one.
    commit_lock: tokio::sync::Mutex<()>,
    /// Wakes the background task after the application has changed the member's state.
    task_wakeup: Notify,
    wake_signal: Arc<ApplicationWakeSignal>,
}

impl GroupSession {
    /// Joins the group.
    pub(super) async fn join(
        client: &Client,
        stream: &str,
        group: &str,
        options: &GroupOptions,
    ) -> Result<Arc<Self>, GroupError> {
        client.admin().check_filter(&options.filter).await?;
        let request_template = v1::HeartbeatRequest {
            stream: Some(client.stream_ref(stream).await?),
            group: group.to_owned(),
            member: Uuid::new_v4().to_string(),
            instance: options.instance_id.clone(),
            host: hostname(),
            // Never send 0, which selects the default.
            session_timeout_ms: to_wire_millis(options.session_timeout).max(1),
            start: Some(options::start_position_to_wire(&options.start)),
            scope: options::scope_to_wire(options.scope).into(),
            filter: options.filter.clone(),
            applies_filter: true,
            ..v1::HeartbeatRequest::default()
        };
        let config = MemberConfig {
            session_timeout: options.session_timeout.min(MAX_CONFIGURED_DURATION),
            max_poll_interval: options.max_handling.min(MAX_CONFIGURED_DURATION),
            commit_interval: options.commit_interval.map(|interval| interval.min(MAX_CONFIGURED_DURATION)),
        };
        let session = Arc::new(Self {
            client: client.clone(),
            request_template,
            member: Mutex::new(Member::new(config, tokio_now())),
            region_tracker: MemberRegionTracker::default(),
            commit_lock: tokio::sync::Mutex::new(()),
            task_wakeup: Notify::new(),
            wake_signal: Arc::default(),
        });
        let mut guard = LeaveGroupOnDrop(Some(Arc::clone(&session)));
        let initial_effects = session.member.lock().step(Input::Tick, tokio_now());
        for effect in initial_effects {
            if let Effect::Heartbeat(heartbeat) = effect {
                let heartbeat_outcome = Arc::clone(&session).heartbeat(heartbeat).await;
                if let Input::HeartbeatFailed { error, .. } = heartbeat_outcome {
                    if matches!(error, SdkError::Refused(_)) {
                        // There is no need to leave the group, because the rejection means that no node has registered
                        // the member.
                        guard.0 = None;
                    }
                    return Err(error.into());
                }
                // Ignore the effects of this step. It can only produce a notification, and the application polls for
                // those itself.
                session.with_member(|member, now| {
                    member.mark_application_busy(now);
                    member.step(heartbeat_outcome, now);
                });
            }
        }
        guard.0 = None;
        Ok(session)
    }

    /// Runs the background task until it is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        let mut pending_heartbeat: Option<BoxFuture<'static, Input>> = None;
        let mut pending_commit: Option<BoxFuture<'static, Input>> = None;
        let mut input = Input::Tick;
        loop {
            let (effects, deadline) = {
                let (mut member, now) = (self.member.lock(), tokio_now());
                (member.step(input, now), member.next_deadline(now))
            };
            for effect in effects {
                match effect {
                    Effect::Heartbeat(next_heartbeat) => {
                        pending_heartbeat = Some(Arc::clone(&self).heartbeat(next_heartbeat).boxed())
                    }
                    Effect::Commit => pending_commit = Some(Arc::clone(&self).auto_commit().boxed()),
                    Effect::NotifyApplication => self.wake_signal.notify.notify_one(),
                }
            }
            input = tokio::select! {
                biased;
                completed_input = await_and_clear(&mut pending_heartbeat) => completed_input,
                completed_input = await_and_clear(&mut pending_commit) => completed_input,
                () = self.task_wakeup.notified() => Input::Tick,
                () = tokio::time::sleep_until(deadline.into()) => Input::Tick,
            };
        }
    }

    /// Runs `action` on the locked member state.
    pub(super) fn with_member<T>(&self, action: impl FnOnce(&mut Member, Instant) -> T) -> T {
        action(&mut self.member.lock(), tokio_now())
    }

    /// Makes the background task re-evaluate the member's state.
    pub(super) fn wake_task(&self) {
        self.task_wakeup.notify_one();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.wake_signal.is_stopped.load(Ordering::Acquire)
    }

    /// Waits until a notification may be pending or a stop is requested. Cancel-safe.
    pub(super) async fn wait_for_notification(&self) {
        self.wake_signal.notify.notified().await;
    }

    pub(super) fn stopper(&self) -> Stopper {
        Stopper { wake_signal: Arc::clone(&self.wake_signal) }
    }

    /// Sends a heartbeat, retrying until a node responds.
    async fn heartbeat(self: Arc<Self>, heartbeat: Heartbeat) -> Input {
        // A joining member's first heartbeat, which is not a long poll, can use the client's full attempt timeout,
        // because the member has no session that could expire yet.
        let response_timeout = match heartbeat.long_poll_timeout {
            Duration::ZERO => self.client.options().attempt_timeout,
            _ => Duration::from_millis(self.request_template.session_timeout_ms) / 6,
        };
        // Limit the long poll to half of `retry_for`, because that retry limit covers the whole call.
        let max_wait = heartbeat.long_poll_timeout.min(self.client.options().retry_for / 2);
        let sent_at = Mutex::new(None);
        let session = &*self;
        let attempt_heartbeat = |(node, channel): (NodeIndex, Channel)| {
            // A retry asks for an immediate response instead of long polling.
            let is_retry = sent_at.lock().replace(tokio_now()).is_some();
            let long_poll_wait = if is_retry { Duration::ZERO } else { max_wait };
            let request = self.build_heartbeat_request(&heartbeat, long_poll_wait);
            async move {
                let send_future = session.send_heartbeat(node, channel, request).boxed();
                let response = tokio::time::timeout(long_poll_wait + response_timeout, send_future).await;
                response.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")))
            }
        };
        let response = self.client.call_with_node_index(max_wait + response_timeout, attempt_heartbeat).await;
        let id = heartbeat.id;
        let response = response.and_then(|response| parse_assignment(response.value));
        match response {
            Ok(response) => {
                let sent_at = sent_at.into_inner().unwrap_or_else(tokio_now);
                Input::HeartbeatAcked { heartbeat_id: id, sent_at, assignment: response }
            }
            Err(error) => Input::HeartbeatFailed { heartbeat_id: id, error },
        }
    }

    async fn send_heartbeat(
        &self,
        node: NodeIndex,
        channel: Channel,
        request: v1::HeartbeatRequest,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        self.region_tracker
            .check_node_allowed(&self.client, node, channel.clone(), &self.request_template)
            .await?;
        let response = group_client(channel).heartbeat(request).await?;
        self.region_tracker.record_response(node);
        Ok(response)
    }

    async fn send_commit(
        &self,
        node: NodeIndex,
        channel: Channel,
        request: v1::CommitRequest,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.region_tracker
            .check_node_allowed(&self.client, node, channel.clone(), &self.request_template)
            .await?;
        group_client(channel).commit(request).await
    }

    fn build_heartbeat_request(&self, heartbeat: &Heartbeat, wait: Duration) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            holds: owned_partitions_to_wire(&heartbeat.owned_partition_epochs),
            uncommitted_partitions: heartbeat
                .uncommitted_partitions
                .iter()
                .map(|partition| partition.0)
                .collect(),
            received_hlc: heartbeat.received_hlc.0,
            leaves: heartbeat.is_leaving,
            wait_ms: to_wire_millis(wait),
            generation: heartbeat.generation,
            ..self.request_template.clone()
        }
    }

    async fn auto_commit(self: Arc<Self>) -> Input {
        let outcome = match self.commit().await {
            Ok(_) => CommitOutcome::Committed,
            Err(error) => {
                tracing::warn!(group = self.request_template.group, %error, "failed to commit the processed events");
                match error {
                    SdkError::Refused(_) => CommitOutcome::Rejected,
                    _ => CommitOutcome::Failed,
                }
            }
        };
        Input::CommitEnded(outcome)
    }

    /// Like [`GroupSession::commit`], but also returns the partitions that were lost before the request was sent.
    pub(super) async fn commit_for_application(&self) -> Result<Vec<Partition>, SdkError> {
        let rejected_partitions = self.commit().await?;
        let mut lost_partitions = self.member.lock().take_unreported_losses();
        lost_partitions.extend(rejected_partitions);
        Ok(lost_partitions.into_iter().collect())
    }

    /// Commits the processed positions, and returns the partitions that were not committed because other members own
    /// them.
    async fn commit(&self) -> Result<Vec<Partition>, SdkError> {
        let _guard = self.commit_lock.lock().await;
        let pending_commit = self.member.lock().pending_commit();
        let Some(pending_commit) = pending_commit else { return Ok(vec![]) };
        let request = v1::CommitRequest {
            stream: self.request_template.stream.clone(),
            group: self.request_template.group.clone(),
            member: self.request_template.member.clone(),
            holds: owned_partitions_to_wire(&pending_commit.owned_partition_epochs),
            cursor: pending_commit.cursor.to_bytes().into(),
            ..v1::CommitRequest::default()
        };
        let try_commit =
            |(node, channel): (NodeIndex, Channel)| self.send_commit(node, channel, request.clone()).boxed();
        let response =
            self.client.call_with_node_index(self.client.options().attempt_timeout, try_commit).await?.value;
        let lost_partitions: Vec<Partition> = response.lost.into_iter().map(Partition).collect();
        self.member.lock().on_committed(&pending_commit, &lost_partitions);
        self.wake_task();
        Ok(lost_partitions)
    }

    /// Sends the final heartbeat to leave the group. If the heartbeat fails, the other members must wait until this
    /// member's session expires.
    pub(super) async fn leave(self: Arc<Self>) {
        if let Err(error) = Arc::clone(&self).send_final_heartbeat().await {
            tracing::warn!(
                group = self.request_template.group,
                error,
                "failed to send the request to leave the group"
            );
        }
    }

    async fn send_final_heartbeat(self: Arc<Self>) -> Result<(), String> {
        // A static member (one with an instance id) does not leave the group, so that the member gets its partitions
        // back after a restart.
        let should_leave_group = self.request_template.instance.is_empty();
        let heartbeat = self.member.lock().final_heartbeat(should_leave_group);
        let Some(heartbeat) = heartbeat else { return Ok(()) };
        let timeout = Duration::from_millis(self.request_template.session_timeout_ms);
        match tokio::time::timeout(timeout, self.heartbeat(heartbeat)).await {
            Ok(Input::HeartbeatFailed { error, .. }) => Err(error.to_string()),
            Ok(_) => Ok(()),
            Err(_) => Err("no node responded".to_owned()),
        }
    }
}

fn owned_partitions_to_wire(owned: &[(Partition, u64)]) -> Vec<v1::HeldPartition> {
    owned.iter().map(|&(partition, epoch)| v1::HeldPartition { partition: partition.0, epoch }).collect()
}

fn parse_assignment(response: v1::HeartbeatResponse) -> Result<Assignment, SdkError> {
    let stream = StreamId(response.stream_id);
    // A member without partitions gets no cursor.
    let cursor = if response.cursor.is_empty() {
        Cursor::start(stream)
    } else {
        Cursor::from_bytes(&response.cursor).map_err(|error| SdkError::Protocol(error.to_string()))?
    };
    if cursor.stream != stream {
        return Err(SdkError::Protocol(format!(
            "received a cursor of stream {}, expected stream {stream}",
            cursor.stream
        )));
    }
    let partitions = response.partitions.into_iter().map(|row| AssignedPartition {
        partition: Partition(row.partition),
        epoch: row.epoch,
        is_revoked: row.give_up,
        may_be_redelivered_before: Hlc(row.repeated_before_hlc),
        possibly_redelivered_region: u16::try_from(row.repeated_region)
            .ok()
            .filter(|region| *region > 0)
            .map(RegionId),
    });
    Ok(Assignment {
        generation: response.generation,
        partitions: partitions.collect(),
        cursor,
        active_region: response.active_region,
        stream_partition_count: response.stream_partitions,
        unit_count: response.assignment_units,
        filter: response.filter,
    })
}
