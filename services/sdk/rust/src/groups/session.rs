//! Executes a member's heartbeats and commits in a background task.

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

use super::member::{Assigned, Assignment, Beat, CommitEnd, Effect, Input, Member, Rules};
use super::region::RegionPin;
use super::{GroupError, GroupOptions, options};
use crate::SdkError;
use crate::client::{Channel, Client, NodeIndex, groups};
use crate::shell::{end_of, host, millis, now};

/// Caps configured durations, so that adding them to an `Instant` cannot overflow.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A handle that stops a [`GroupConsumer`](crate::GroupConsumer) or [`QueueWorker`](crate::QueueWorker) from another
/// task or thread, such as a signal handler.
#[derive(Clone, Debug)]
#[doc(alias = "ShutdownHandle")]
pub struct Stopper {
    bell: Arc<Bell>,
}

impl Stopper {
    pub(crate) fn new() -> Self {
        Self { bell: Arc::default() }
    }

    /// Requests a graceful shutdown.
    ///
    /// A consumer's `next` method then returns `None`, and you should close the consumer. A worker finishes the events
    /// that it is processing.
    pub fn stop(&self) {
        self.bell.is_stopped.store(true, Ordering::Release);
        self.bell.news.notify_one();
    }

    /// Waits until `stop` is called. Cancel-safe.
    pub(crate) async fn stopped(&self) {
        while !self.bell.is_stopped.load(Ordering::Acquire) {
            self.bell.news.notified().await;
        }
        // Pass the wake-up on to any other waiter.
        self.bell.news.notify_one();
    }
}

/// Wakes the application while it waits for an event.
#[derive(Debug, Default)]
struct Bell {
    is_stopped: AtomicBool,
    news: Notify,
}

/// Leaves the group if a join is cancelled. The group may have registered the member, and others would wait for its
/// session to expire.
struct Joining(Option<Arc<Session>>);

impl Drop for Joining {
    fn drop(&mut self) {
        // A static member is expected to return and take over this assignment.
        let session = self.0.take().filter(|session| session.request.instance.is_empty());
        if let (Some(session), Ok(runtime)) = (session, Handle::try_current()) {
            // Ignore a failure, since the caller has already given up.
            runtime.spawn(async move {
                let _ = session.say_last().await;
            });
        }
    }
}

/// The state shared by the application and the background task.
pub(super) struct Session {
    client: Client,
    /// The fields that are the same in every heartbeat.
    request: v1::HeartbeatRequest,
    member: Mutex<Member>,
    region: RegionPin,
    /// Serialises commits, so that an older one cannot overwrite a newer one.
    committing: tokio::sync::Mutex<()>,
    /// Wakes the background task after the application has changed the member's state.
    did: Notify,
    bell: Arc<Bell>,
}

impl Session {
    /// Joins the group.
    pub(super) async fn join(
        client: &Client,
        stream: &str,
        group: &str,
        options: &GroupOptions,
    ) -> Result<Arc<Self>, GroupError> {
        let request = v1::HeartbeatRequest {
            stream: Some(client.stream_ref(stream).await?),
            group: group.to_owned(),
            member: Uuid::new_v4().to_string(),
            instance: options.instance.clone(),
            host: host(),
            // Never send 0, which selects the default.
            session_timeout_ms: millis(options.session_timeout).max(1),
            start: Some(options::start(&options.start)),
            scope: options::scope(options.scope).into(),
            ..v1::HeartbeatRequest::default()
        };
        let rules = Rules {
            session: options.session_timeout.min(FOREVER),
            max_handling: options.max_handling.min(FOREVER),
            commit_every: options.commit_every.map(|every| every.min(FOREVER)),
        };
        let session = Arc::new(Self {
            client: client.clone(),
            request,
            member: Mutex::new(Member::new(rules, now())),
            region: RegionPin::default(),
            committing: tokio::sync::Mutex::new(()),
            did: Notify::new(),
            bell: Arc::default(),
        });
        let mut joining = Joining(Some(Arc::clone(&session)));
        let first = session.member.lock().step(Input::Look, now());
        for effect in first {
            if let Effect::Heartbeat(beat) = effect {
                let answer = Arc::clone(&session).heartbeat(beat).await;
                if let Input::Failed { error, .. } = answer {
                    if matches!(error, SdkError::Refused(_)) {
                        // No node has registered the member.
                        joining.0 = None;
                    }
                    return Err(error.into());
                }
                // The only possible effect is a notification, which the application polls for itself.
                session.member(|member, now| {
                    member.went_busy(now);
                    member.step(answer, now);
                });
            }
        }
        joining.0 = None;
        Ok(session)
    }

    /// Runs the background task until it is dropped.
    pub(super) async fn keep(self: Arc<Self>) {
        let mut heartbeat: Option<BoxFuture<'static, Input>> = None;
        let mut commit: Option<BoxFuture<'static, Input>> = None;
        let mut input = Input::Look;
        loop {
            let (effects, look_at) = {
                let (mut member, now) = (self.member.lock(), now());
                (member.step(input, now), member.look_at(now))
            };
            for effect in effects {
                match effect {
                    Effect::Heartbeat(beat) => heartbeat = Some(Arc::clone(&self).heartbeat(beat).boxed()),
                    Effect::Commit => commit = Some(Arc::clone(&self).commit_by_itself().boxed()),
                    Effect::Tell => self.bell.news.notify_one(),
                }
            }
            input = tokio::select! {
                biased;
                ended = end_of(&mut heartbeat) => ended,
                ended = end_of(&mut commit) => ended,
                () = self.did.notified() => Input::Look,
                () = tokio::time::sleep_until(look_at.into()) => Input::Look,
            };
        }
    }

    /// Runs `action` on the locked member state.
    pub(super) fn member<T>(&self, act: impl FnOnce(&mut Member, Instant) -> T) -> T {
        act(&mut self.member.lock(), now())
    }

    /// Makes the background task re-evaluate the member's state.
    pub(super) fn look(&self) {
        self.did.notify_one();
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.bell.is_stopped.load(Ordering::Acquire)
    }

    /// Waits for a possible notification or a stop request. Cancel-safe.
    pub(super) async fn rung(&self) {
        self.bell.news.notified().await;
    }

    pub(super) fn stopper(&self) -> Stopper {
        Stopper { bell: Arc::clone(&self.bell) }
    }

    /// Sends a heartbeat, retrying until a node responds.
    async fn heartbeat(self: Arc<Self>, beat: Beat) -> Input {
        // A member without a session to lose can afford to wait for a connection.
        let patience = match beat.wait {
            Duration::ZERO => self.client.options().attempt_timeout,
            _ => Duration::from_millis(self.request.session_timeout_ms) / 6,
        };
        // Stay within the client's retry limit, which also applies to long polls.
        let longest = beat.wait.min(self.client.options().retry_for / 2);
        let sent = Mutex::new(None);
        let session = &*self;
        let ask = |(node, channel): (NodeIndex, Channel)| {
            // A retry asks for an immediate response instead of long polling.
            let is_again = sent.lock().replace(now()).is_some();
            let wait = if is_again { Duration::ZERO } else { longest };
            let request = self.request_for(&beat, wait);
            async move {
                let send = session.send_heartbeat(node, channel, request).boxed();
                let answer = tokio::time::timeout(wait + patience, send).await;
                answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")))
            }
        };
        let answer = self.client.call_at(longest + patience, ask).await;
        let number = beat.number;
        let answer = answer.and_then(|answer| assignment(answer.value));
        match answer {
            Ok(answer) => {
                let sent = sent.into_inner().unwrap_or_else(now);
                Input::Answered { beat: number, sent, answer }
            }
            Err(error) => Input::Failed { beat: number, error },
        }
    }

    async fn send_heartbeat(
        &self,
        node: NodeIndex,
        channel: Channel,
        request: v1::HeartbeatRequest,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        self.region.check(&self.client, node, channel.clone(), &self.request).await?;
        let answer = groups(channel).heartbeat(request).await?;
        self.region.answered_by(node);
        Ok(answer)
    }

    async fn send_commit(
        &self,
        node: NodeIndex,
        channel: Channel,
        request: v1::CommitRequest,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.region.check(&self.client, node, channel.clone(), &self.request).await?;
        groups(channel).commit(request).await
    }

    fn request_for(&self, beat: &Beat, wait: Duration) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            holds: held(&beat.holds),
            leaves: beat.leaves,
            wait_ms: millis(wait),
            generation: beat.generation,
            ..self.request.clone()
        }
    }

    async fn commit_by_itself(self: Arc<Self>) -> Input {
        let end = match self.commit().await {
            Ok(_) => CommitEnd::Kept,
            Err(error) => {
                tracing::warn!(group = self.request.group, %error, "failed to commit the processed events");
                match error {
                    SdkError::Refused(_) => CommitEnd::Refused,
                    _ => CommitEnd::Failed,
                }
            }
        };
        Input::CommitEnded(end)
    }

    /// Commits the processed positions, and returns the partitions that were not committed because other members own
    /// them.
    pub(super) async fn commit(&self) -> Result<Vec<Partition>, SdkError> {
        let _turn = self.committing.lock().await;
        let handled = self.member.lock().to_commit();
        let Some(handled) = handled else { return Ok(vec![]) };
        let request = v1::CommitRequest {
            stream: self.request.stream.clone(),
            group: self.request.group.clone(),
            member: self.request.member.clone(),
            holds: held(&handled.holds),
            cursor: handled.cursor.to_bytes().into(),
            ..v1::CommitRequest::default()
        };
        let ask =
            |(node, channel): (NodeIndex, Channel)| self.send_commit(node, channel, request.clone()).boxed();
        let answer = self.client.call_at(self.client.options().attempt_timeout, ask).await?.value;
        let lost: Vec<Partition> = answer.lost.into_iter().map(Partition).collect();
        self.member.lock().committed(&handled, &lost);
        self.look();
        Ok(lost)
    }

    /// Sends the final heartbeat. If it fails, the other members wait for the session to expire.
    pub(super) async fn leave(self: Arc<Self>) {
        if let Err(why) = Arc::clone(&self).say_last().await {
            tracing::warn!(group = self.request.group, why, "failed to send the request to leave the group");
        }
    }

    async fn say_last(self: Arc<Self>) -> Result<(), String> {
        // A static member does not leave, so that it gets its partitions back on restart.
        let leaves = self.request.instance.is_empty();
        let beat = self.member.lock().last_beat(leaves);
        let Some(beat) = beat else { return Ok(()) };
        let within = Duration::from_millis(self.request.session_timeout_ms);
        match tokio::time::timeout(within, self.heartbeat(beat)).await {
            Ok(Input::Failed { error, .. }) => Err(error.to_string()),
            Ok(_) => Ok(()),
            Err(_) => Err("no node responded".to_owned()),
        }
    }
}

fn held(holds: &[(Partition, u64)]) -> Vec<v1::HeldPartition> {
    holds.iter().map(|&(partition, epoch)| v1::HeldPartition { partition: partition.0, epoch }).collect()
}

fn assignment(answer: v1::HeartbeatResponse) -> Result<Assignment, SdkError> {
    let stream = StreamId(answer.stream_id);
    // A member without partitions gets no cursor.
    let cursor = if answer.cursor.is_empty() {
        Cursor::start(stream)
    } else {
        Cursor::from_bytes(&answer.cursor).map_err(|error| SdkError::Protocol(error.to_string()))?
    };
    if cursor.stream != stream {
        return Err(SdkError::Protocol(format!(
            "received a cursor of stream {}, expected stream {stream}",
            cursor.stream
        )));
    }
    let partitions = answer.partitions.into_iter().map(|row| Assigned {
        partition: Partition(row.partition),
        epoch: row.epoch,
        give_up: row.give_up,
        repeated_before: Hlc(row.repeated_before_hlc),
        repeated_region: u16::try_from(row.repeated_region).ok().filter(|region| *region > 0).map(RegionId),
    });
    Ok(Assignment {
        generation: answer.generation,
        partitions: partitions.collect(),
        cursor,
        active_region: answer.active_region,
        stream_partitions: answer.stream_partitions,
    })
}
