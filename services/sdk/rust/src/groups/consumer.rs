//! The consumer group API that applications use. It delivers events, and records which ones the application has
//! processed.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::Partition;
use meridian_wire::Reason;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::member_io::{DeliveryInfo, MembershipNotification, PartitionReadPlan};
use super::options::RebalanceCallback;
use super::session::{GroupSession, Stopper};
use super::{GroupError, GroupEvent, GroupItem, GroupOptions};
use crate::client::Client;
use crate::consumer::ReceivedItem;
use crate::stalls::{StallReporter, StalledTransactions};
use crate::{
    ConsumeError, ConsumedEvent, Consumer, ConsumerOptions, Gap, GapError, GapPolicy, SdkError, StartFrom,
};

/// Delay before trying again to read a stream that was deleted, in case the stream has been recreated.
const DELETED_STREAM_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A member of a consumer group. It receives the events of the partitions assigned to it.
///
/// ```no_run
/// # async fn handle(_: &meridian_sdk::GroupEvent) {}
/// # async fn example(client: meridian_sdk::Client) -> Result<(), meridian_sdk::GroupError> {
/// use meridian_sdk::GroupOptions;
///
/// let mut consumer = client.group_consumer("orders", "billing", GroupOptions::default()).await?;
/// let stopper = consumer.stopper();
/// tokio::spawn(async move {
///     let _ = tokio::signal::ctrl_c().await;
///     stopper.stop();
/// });
/// while let Some(event) = consumer.next().await? {
///     handle(&event).await;
/// }
/// consumer.close().await
/// # }
/// ```
///
/// An event counts as processed when you request the next one. Processed events are committed every few seconds and
/// before a rebalance. Delivery is at least once: after a crash, the events since the last commit are redelivered with
/// [`GroupEvent::may_be_repeated`] set.
///
/// If you fail to process an event, leave the loop and close the consumer. The event is not committed, and the next
/// owner of its partition receives it with the same flag.
///
/// If you drop the consumer without closing it, its partitions are reassigned only after the session timeout.
pub struct GroupConsumer {
    client: Client,
    stream: String,
    options: GroupOptions,
    session: Arc<GroupSession>,
    /// The task that sends heartbeats and commits. Aborted when the consumer is dropped.
    heartbeat_task: JoinSet<()>,
    reader: Option<Consumer>,
    /// The assignment version that `reader` was opened for. `None` if it must be reopened.
    reader_assignment_version: Option<u64>,
    /// The gap at which [`GapPolicy::Stop`] has stopped the member, for as long as it reads that partition.
    unpassed_gap: Option<Gap>,
    /// Partitions to release when the application requests the next item.
    partitions_to_release: Vec<Partition>,
    /// When reading first failed because the stream does not exist.
    stream_missing_since: Option<Instant>,
    stall_reporter: StallReporter,
}

impl Client {
    /// Joins a consumer group of a stream. Creates the group if it does not exist.
    ///
    /// A member of a regional group stays in the region where it first joined, even if the client has endpoints in other
    /// regions. A member of a global group fails over.
    ///
    /// # Errors
    /// [`GroupError::Client`], for example if the stream does not exist, the principal has no permission to read it, or
    /// no node is reachable.
    pub async fn group_consumer(
        &self,
        stream: &str,
        group: &str,
        options: GroupOptions,
    ) -> Result<GroupConsumer, GroupError> {
        let session = GroupSession::join(self, stream, group, &options).await?;
        let mut heartbeat_task = JoinSet::new();
        heartbeat_task.spawn(Arc::clone(&session).run());
        Ok(GroupConsumer {
            client: self.clone(),
            stream: stream.to_owned(),
            options,
            session,
            heartbeat_task,
            reader: None,
            reader_assignment_version: None,
            unpassed_gap: None,
            partitions_to_release: Vec::new(),
            stream_missing_since: None,
            stall_reporter: StallReporter::default(),
        })
    }
}

/// A guard that marks the application as waiting for an event. Dropping the guard starts the `max_handling` timer,
/// which limits the time until the application requests its next event.
struct WaitingForEventGuard(Arc<GroupSession>);

impl WaitingForEventGuard {
    fn begin(session: &Arc<GroupSession>, revoked_partitions: &[Partition]) -> Self {
        let needs_wake = session.with_member(|member, now| {
            let must_rejoin = member.on_poll(now);
            member.mark_revoked_partitions_finished(revoked_partitions);
            must_rejoin || !revoked_partitions.is_empty()
        });
        if needs_wake {
            session.wake_task();
        }
        Self(Arc::clone(session))
    }
}

impl Drop for WaitingForEventGuard {
    fn drop(&mut self) {
        self.0.with_member(|member, now| member.mark_application_busy(now));
    }
}

impl GroupConsumer {
    /// Waits for the next event. Returns `None` after [`Stopper::stop`] is called. This method is cancel safe, so you
    /// can limit the wait with `tokio::time::timeout`.
    ///
    /// By default, gaps are logged and skipped. See [`GroupOptions::on_gap`].
    ///
    /// # Errors
    /// [`GroupError`]. If you call this method again after an error, the consumer resumes or rejoins the group where
    /// possible.
    pub async fn next(&mut self) -> Result<Option<GroupEvent>, GroupError> {
        loop {
            match self.next_item().await? {
                Some(GroupItem::Event(event)) => return Ok(Some(event)),
                Some(GroupItem::Gap(gap)) => GapPolicy::Skip.check(gap).map_err(GroupError::Gap)?,
                Some(GroupItem::Revoking(_)) => {}
                None => return Ok(None),
            }
        }
    }

    /// Returns the events of [`GroupConsumer::next`] as an asynchronous stream.
    ///
    /// An event counts as processed when the next one is requested, so do not use adapters that read ahead, such as
    /// `buffered`.
    pub fn events(&mut self) -> impl futures::Stream<Item = Result<GroupEvent, GroupError>> + Send + Unpin {
        Box::pin(futures::stream::unfold(self, |consumer| async move {
            consumer.next().await.transpose().map(|item| (item, consumer))
        }))
    }

    /// Waits for the next event, gap or rebalance notice. Returns `None` after [`Stopper::stop`] is called.
    ///
    /// Use this method if you commit manually and less often than once per event. The [`GroupItem::Revoking`] notice is
    /// your last chance to commit a partition.
    ///
    /// # Errors
    /// [`GroupError`]. If you call this method again after an error, the consumer resumes or rejoins the group where
    /// possible.
    pub async fn next_item(&mut self) -> Result<Option<GroupItem>, GroupError> {
        let session = Arc::clone(&self.session);
        let _guard = WaitingForEventGuard::begin(&session, &std::mem::take(&mut self.partitions_to_release));
        // On a single-threaded runtime, yield so that heartbeats go out even while events are ready.
        tokio::task::coop::consume_budget().await;
        loop {
            if session.is_stopped() {
                return Ok(None);
            }
            let (notification, version) =
                session.with_member(|member, _| (member.next_notification(), member.read_plan_version()));
            if let Some(notification) = notification {
                if let Some(item) = self.dispatch_notification(notification)? {
                    return Ok(Some(item));
                }
                continue;
            }
            if self.reader_assignment_version != Some(version) {
                self.open_reader()?;
            }
            if let Some(gap) = self.unpassed_gap.clone() {
                return Err(GroupError::Gap(GapError { gap, policy: GapPolicy::Stop }));
            }
            let Some(version) = self.reader_assignment_version else { continue };
            if let Some(event) = self.reader.as_mut().and_then(Consumer::try_next) {
                match self.accept_event(event, version) {
                    Some(event) => return Ok(Some(GroupItem::Event(event))),
                    None => continue,
                }
            }
            let message = tokio::select! {
                biased;
                () = session.wait_for_notification() => continue,
                message = next_message_of(self.reader.as_mut()) => message,
            };
            match message {
                Ok(message) => {
                    self.stream_missing_since = None;
                    if let Some(item) = self.accept_message(message, version).map_err(GroupError::Gap)? {
                        return Ok(Some(item));
                    }
                }
                Err(error) => {
                    self.on_read_error(error)?;
                    let _ = tokio::time::timeout(DELETED_STREAM_RETRY_DELAY, session.wait_for_notification())
                        .await;
                }
            }
        }
    }

    /// Returns a watch channel with the stalled transactions that block this member's partitions. See
    /// [`Consumer::stalled_transactions`].
    pub fn stalled_transactions(&self) -> StalledTransactions {
        self.stall_reporter.subscribe()
    }

    /// Commits all delivered events, and waits until the commit is durable.
    ///
    /// # Errors
    /// [`GroupError::Lost`] if partitions with uncommitted events were reassigned, unless an earlier commit or read has
    /// reported that loss. The other partitions are committed. Otherwise [`GroupError::Client`].
    pub async fn commit(&mut self) -> Result<(), GroupError> {
        self.session.with_member(|member, _| member.mark_all_processed());
        self.commit_processed_positions().await
    }

    /// Commits an event and all earlier events of its lane, and waits until the commit is durable.
    ///
    /// # Errors
    /// [`GroupError::Lost`] if the event's partition or another partition was reassigned. Otherwise the same errors as
    /// [`GroupConsumer::commit`].
    pub async fn commit_event(&mut self, event: &GroupEvent) -> Result<(), GroupError> {
        let (lane, next_offset) = (event.lane, event.offset.plus(1));
        if !self
            .session
            .with_member(|member, _| member.mark_processed(lane, event.assignment_epoch, next_offset))
        {
            return Err(GroupError::Lost { partitions: vec![lane.partition] });
        }
        self.commit_processed_positions().await
    }

    /// Commits the processed positions, and fails with `GroupError::Lost` if the member has lost partitions. Takes
    /// `&mut self` because the reader is not `Sync`, so a future borrowing `&self` would not be `Send`.
    async fn commit_processed_positions(&mut self) -> Result<(), GroupError> {
        match self.session.commit_for_application().await? {
            lost if lost.is_empty() => Ok(()),
            partitions => Err(GroupError::Lost { partitions }),
        }
    }

    /// Pauses delivery from these partitions until [`GroupConsumer::resume`] is called.
    ///
    /// Paused partitions stay assigned to this member. If a rebalance reassigns a partition, its pause is cleared.
    pub fn pause(&mut self, partitions: &[Partition]) {
        self.session.with_member(|member, _| member.set_paused(partitions, true));
    }

    /// Like [`GroupConsumer::pause`], but keeps key order after partitions are added to the stream.
    ///
    /// Also holds back every partition that can share keys with these partitions, until you pass these partitions to
    /// [`GroupConsumer::resume`]. If the group's coordinator is older than 0.4.0, that is all of the member's partitions.
    pub fn pause_in_key_order(&mut self, partitions: &[Partition]) {
        self.session.with_member(|member, _| member.pause_in_key_order(partitions));
    }

    /// Resumes delivery from paused partitions, at the position where it stopped.
    pub fn resume(&mut self, partitions: &[Partition]) {
        self.session.with_member(|member, _| member.set_paused(partitions, false));
    }

    /// Returns the partitions assigned to this member.
    pub fn partitions(&self) -> Vec<Partition> {
        self.session.with_member(|member, _| member.partitions())
    }

    /// Returns the active region of a global group if it is another region. In that case this member is on standby and
    /// has no partitions.
    pub fn active_region(&self) -> Option<String> {
        self.session.with_member(|member, _| member.active_region().map(str::to_owned))
    }

    /// Returns a handle that stops this consumer from another task or thread.
    pub fn stopper(&self) -> Stopper {
        self.session.stopper()
    }

    /// Commits the processed events and leaves the group, so that its partitions are reassigned immediately.
    ///
    /// An event counts as processed once the next one has been requested, or once it has been committed. Other
    /// delivered events are redelivered with [`GroupEvent::may_be_repeated`] set.
    ///
    /// # Errors
    /// [`GroupError`] if the commit failed. The member still leaves the group, and the uncommitted events are
    /// redelivered.
    pub async fn close(mut self) -> Result<(), GroupError> {
        run_rebalance_callback(self.options.on_revoked.as_ref(), &self.partitions());
        let commit_result = self.session.commit_for_application().await;
        // Stop the task so that no heartbeat follows the leave request.
        self.heartbeat_task.shutdown().await;
        self.session.leave().await;
        run_rebalance_callback(self.options.on_lost.as_ref(), &commit_result?);
        Ok(())
    }

    /// Runs the hook for a notification, and returns an item if the application must see it too.
    fn dispatch_notification(
        &mut self,
        notification: MembershipNotification,
    ) -> Result<Option<GroupItem>, GroupError> {
        match notification {
            MembershipNotification::Assigned(partitions) => {
                run_rebalance_callback(self.options.on_assigned.as_ref(), &partitions)
            }
            MembershipNotification::Lost(partitions) => {
                run_rebalance_callback(self.options.on_lost.as_ref(), &partitions)
            }
            MembershipNotification::Revoked(partitions) => {
                run_rebalance_callback(self.options.on_revoked.as_ref(), &partitions);
                self.partitions_to_release.clone_from(&partitions);
                return Ok(Some(GroupItem::Revoking(partitions)));
            }
            MembershipNotification::MembershipEnded(error) => return Err(error),
        }
        Ok(None)
    }

    /// Opens a reader for the member's current partitions and positions.
    fn open_reader(&mut self) -> Result<(), GroupError> {
        let (plan, version) =
            self.session.with_member(|member, _| (member.read_plan(), member.read_plan_version()));
        self.reader = None;
        self.unpassed_gap
            .take_if(|gap| !plan.as_ref().is_some_and(|plan| plan.includes(gap.lane, gap.first)));
        let plan = plan.filter(|_| self.unpassed_gap.is_none());
        if let Some(PartitionReadPlan { start_cursor, partitions, stream_partition_count, filter }) = plan {
            let options = ConsumerOptions {
                from: StartFrom::Cursor(start_cursor),
                credit_bytes: self.options.credit_bytes,
                timeout: ConsumerOptions::default().timeout.max(self.client.options().retry_for),
            };
            let mut reader = self
                .client
                .consumer(&self.stream, options)?
                .filter(filter)
                .with_assigned_partition_count(stream_partition_count);
            if let Some(callback) = self.options.on_filter_failure.clone() {
                reader = reader.on_filter_failure(move |failure| callback(failure));
            }
            self.reader =
                Some(reader.only_partitions(partitions).with_stall_reporter(self.stall_reporter.clone()));
        } else {
            self.stall_reporter.report(Vec::new());
        }
        self.reader_assignment_version = Some(version);
        Ok(())
    }

    /// Records the delivery of an event that was read under the read plan `version`, unless that plan is outdated.
    fn accept_event(&mut self, event: ConsumedEvent, version: u64) -> Option<GroupEvent> {
        let position = (event.lane, event.offset.plus(1), event.hlc);
        let DeliveryInfo { assignment_epoch, may_be_redelivery: may_be_repeated } =
            self.session.with_member(|member, now| member.record_delivery(position, version, now))?;
        let stream_offset = self.reader.as_ref().and_then(Consumer::last_stream_offset);
        Some(GroupEvent { event, may_be_repeated, assignment_epoch, stream_offset })
    }

    /// Handles a message that was read under the read plan `version`, and returns an item if the application must see it.
    fn accept_message(&mut self, message: ReceivedItem, version: u64) -> Result<Option<GroupItem>, GapError> {
        match message {
            ReceivedItem::Gap(gap) => return self.accept_gap(gap, version),
            ReceivedItem::Skipped { lane, next } => {
                self.session.with_member(|member, _| member.record_skip((lane, next), version));
            }
            ReceivedItem::Batch | ReceivedItem::Mark(_) => {}
        }
        Ok(None)
    }

    /// Applies the gap policy to a gap that was read under the read plan `version`.
    fn accept_gap(&mut self, gap: Gap, version: u64) -> Result<Option<GroupItem>, GapError> {
        let policy = self.options.gap_policy;
        if policy == Some(GapPolicy::Stop) {
            (self.reader, self.unpassed_gap) = (None, Some(gap));
            return Ok(None);
        }
        let is_current = self.session.with_member(|member, now| {
            let is_current = member.record_gap((gap.lane, gap.next), version, now);
            if policy.is_some() {
                member.finish_last_item();
            }
            is_current
        });
        match policy {
            _ if !is_current => Ok(None),
            Some(policy) => policy.check(gap).map(|()| None),
            None => Ok(Some(GroupItem::Gap(gap))),
        }
    }

    /// Drops the reader, so that the next attempt restarts from the member's position.
    fn on_read_error(&mut self, error: ConsumeError) -> Result<(), GroupError> {
        (self.reader, self.reader_assignment_version) = (None, None);
        let missing_since = *self.stream_missing_since.get_or_insert_with(Instant::now);
        // If the stream was deleted, keep retrying for up to the session timeout. The stream may have been recreated,
        // in which case the group soon reports the new stream.
        if is_stream_deleted(&error) && missing_since.elapsed() < self.options.session_timeout {
            return Ok(());
        }
        self.stream_missing_since = None;
        Err(error.into())
    }
}

/// Whether the error means that the stream was deleted.
fn is_stream_deleted(error: &ConsumeError) -> bool {
    match error {
        ConsumeError::OtherStream { .. } => true,
        ConsumeError::Client(SdkError::Refused(error)) => {
            matches!(error.reason, Reason::StreamNotFound | Reason::StreamRecreated)
        }
        _ => false,
    }
}

/// Returns the reader's next message, or waits forever if there is no reader.
async fn next_message_of(reader: Option<&mut Consumer>) -> Result<ReceivedItem, ConsumeError> {
    match reader {
        Some(reader) => reader.next_message().await,
        None => std::future::pending().await,
    }
}

fn run_rebalance_callback(hook: Option<&RebalanceCallback>, partitions: &[Partition]) {
    if let Some(hook) = hook
        && !partitions.is_empty()
    {
        hook(partitions);
    }
}
