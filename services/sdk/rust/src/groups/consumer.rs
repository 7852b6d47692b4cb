//! The application's side of a group member: delivers events and records which are processed.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::{Hlc, Lane, Offset, Partition};
use meridian_wire::Reason;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::member::{Given, News, Reading};
use super::options::Hook;
use super::session::{Session, Stopper};
use super::{GroupError, GroupEvent, GroupItem, GroupOptions};
use crate::client::Client;
use crate::stalls::{StallReporter, StalledTransactions};
use crate::{ConsumeError, Consumer, ConsumerOptions, Item, SdkError, StartFrom};

/// Delay before retrying a deleted stream, which may have been recreated.
const STREAM_AGAIN: Duration = Duration::from_millis(500);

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
/// If you drop the consumer without closing it, its partitions are reassigned only after the session timeout.
pub struct GroupConsumer {
    client: Client,
    stream: String,
    options: GroupOptions,
    session: Arc<Session>,
    /// The task that sends heartbeats and commits. Aborted when the consumer is dropped.
    keeper: JoinSet<()>,
    reader: Option<Consumer>,
    /// The assignment version that `reader` was opened for. `None` if it must be reopened.
    reads: Option<u64>,
    /// Partitions to release when the application requests the next item.
    revoking: Vec<Partition>,
    /// Since when the stream has been missing.
    gone_since: Option<Instant>,
    stalls: StallReporter,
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
        let session = Session::join(self, stream, group, &options).await?;
        let mut keeper = JoinSet::new();
        keeper.spawn(Arc::clone(&session).keep());
        Ok(GroupConsumer {
            client: self.clone(),
            stream: stream.to_owned(),
            options,
            session,
            keeper,
            reader: None,
            reads: None,
            revoking: Vec::new(),
            gone_since: None,
            stalls: StallReporter::default(),
        })
    }
}

/// Marks the application as waiting for an event. Dropping it starts the `max_handling` timer.
struct Asking(Arc<Session>);

impl Asking {
    fn begin(session: &Arc<Session>, revoked: &[Partition]) -> Self {
        let is_due = session.member(|member, now| {
            let joins = member.asks(now);
            member.finish(revoked);
            joins || !revoked.is_empty()
        });
        if is_due {
            session.look();
        }
        Self(Arc::clone(session))
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        self.0.member(|member, now| member.went_busy(now));
    }
}

impl GroupConsumer {
    /// Waits for the next event. Returns `None` after [`Stopper::stop`] is called. This method is cancel safe.
    ///
    /// Gaps are logged and skipped. To receive them, use [`GroupConsumer::next_item`].
    ///
    /// # Errors
    /// [`GroupError`]. If you call this method again after an error, the consumer resumes or rejoins the group where
    /// possible.
    pub async fn next(&mut self) -> Result<Option<GroupEvent>, GroupError> {
        loop {
            match self.next_item().await? {
                Some(GroupItem::Event(event)) => return Ok(Some(event)),
                Some(GroupItem::Gap(gap)) => {
                    let (first, next) = (gap.first.0, gap.next.0);
                    tracing::warn!(lane = %gap.lane, first, next, reason = gap.reason, "skipping a gap: no reachable region stores these events");
                }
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
    /// Use this method if you commit manually, but not after every event: [`GroupItem::Revoking`] is the last chance to
    /// commit.
    ///
    /// # Errors
    /// See [`GroupConsumer::next`].
    pub async fn next_item(&mut self) -> Result<Option<GroupItem>, GroupError> {
        let session = Arc::clone(&self.session);
        let _asking = Asking::begin(&session, &std::mem::take(&mut self.revoking));
        // On a single-threaded runtime, yield so that heartbeats go out even while events are ready.
        tokio::task::coop::consume_budget().await;
        loop {
            if session.is_stopped() {
                return Ok(None);
            }
            let (news, changes) = session.member(|member, _| (member.news(), member.changes()));
            if let Some(news) = news {
                if let Some(item) = self.tell(news)? {
                    return Ok(Some(item));
                }
                continue;
            }
            if self.reads != Some(changes) {
                self.open()?;
            }
            let item = match self.reader.as_mut().and_then(Consumer::try_next) {
                Some(event) => Ok(Item::Event(event)),
                None => tokio::select! {
                    biased;
                    () = session.rung() => continue,
                    item = read(self.reader.as_mut()) => item,
                },
            };
            match item {
                Ok(item) => {
                    self.gone_since = None;
                    if let Some(item) = self.give(item) {
                        return Ok(Some(item));
                    }
                }
                Err(error) => {
                    self.broke_off(error)?;
                    let _ = tokio::time::timeout(STREAM_AGAIN, session.rung()).await;
                }
            }
        }
    }

    /// Returns a watch channel with the stalled transactions that block this member's partitions. See
    /// [`Consumer::stalled_transactions`].
    pub fn stalled_transactions(&self) -> StalledTransactions {
        self.stalls.watch()
    }

    /// Commits all delivered events, and waits until the commit is durable.
    ///
    /// # Errors
    /// [`GroupError::Lost`] if some partitions were reassigned; the other partitions are committed. Otherwise
    /// [`GroupError::Client`].
    pub async fn commit(&mut self) -> Result<(), GroupError> {
        self.session.member(|member, _| member.handled_all());
        self.committed().await
    }

    /// Commits an event and all earlier events of its lane, and waits until the commit is durable.
    ///
    /// # Errors
    /// See [`GroupConsumer::commit`].
    pub async fn commit_event(&mut self, event: &GroupEvent) -> Result<(), GroupError> {
        let (lane, next) = (event.lane, event.offset.plus(1));
        if !self.session.member(|member, _| member.handled(lane, event.epoch, next)) {
            return Err(GroupError::Lost { partitions: vec![lane.partition] });
        }
        self.committed().await
    }

    /// Commits and reports lost partitions. Takes `&mut self` because the reader is not `Sync`, so a future borrowing
    /// `&self` would not be `Send`.
    async fn committed(&mut self) -> Result<(), GroupError> {
        match self.session.commit().await? {
            lost if lost.is_empty() => Ok(()),
            partitions => Err(GroupError::Lost { partitions }),
        }
    }

    /// Pauses delivery from these partitions until [`GroupConsumer::resume`] is called.
    ///
    /// Paused partitions stay assigned to this member. If a rebalance reassigns a partition, its pause is cleared.
    pub fn pause(&mut self, partitions: &[Partition]) {
        self.session.member(|member, _| member.pause(partitions, true));
    }

    /// Resumes delivery from paused partitions, at the position where it stopped.
    pub fn resume(&mut self, partitions: &[Partition]) {
        self.session.member(|member, _| member.pause(partitions, false));
    }

    /// Returns the partitions assigned to this member.
    pub fn partitions(&self) -> Vec<Partition> {
        self.session.member(|member, _| member.partitions())
    }

    /// Returns the active region of a global group if it is another region. In that case this member is on standby and
    /// has no partitions.
    pub fn active_region(&self) -> Option<String> {
        self.session.member(|member, _| member.active_region().map(str::to_owned))
    }

    /// Returns a handle that stops this consumer from another task or thread.
    pub fn stopper(&self) -> Stopper {
        self.session.stopper()
    }

    /// Commits the processed events and leaves the group, so that its partitions are reassigned immediately.
    ///
    /// An event counts as processed once the next one has been requested, or once it has been committed.
    ///
    /// # Errors
    /// [`GroupError`] if the commit failed. The member still leaves the group, and the uncommitted events are
    /// redelivered.
    pub async fn close(mut self) -> Result<(), GroupError> {
        call(self.options.on_revoked.as_ref(), &self.partitions());
        let committed = self.session.commit().await;
        // Stop the task so that no heartbeat follows the leave request.
        self.keeper.shutdown().await;
        self.session.leave().await;
        call(self.options.on_lost.as_ref(), &committed?);
        Ok(())
    }

    /// Runs the hook for a notification, and returns an item if the application must see it too.
    fn tell(&mut self, news: News) -> Result<Option<GroupItem>, GroupError> {
        match news {
            News::Assigned(partitions) => call(self.options.on_assigned.as_ref(), &partitions),
            News::Lost(partitions) => call(self.options.on_lost.as_ref(), &partitions),
            News::Revoked(partitions) => {
                call(self.options.on_revoked.as_ref(), &partitions);
                self.revoking.clone_from(&partitions);
                return Ok(Some(GroupItem::Revoking(partitions)));
            }
            News::Ended(error) => return Err(error),
        }
        Ok(None)
    }

    /// Opens a reader for the member's current partitions and positions.
    fn open(&mut self) -> Result<(), GroupError> {
        let (reading, changes) = self.session.member(|member, _| (member.reading(), member.changes()));
        self.reader = None;
        if let Some(Reading { from, partitions, stream_partitions }) = reading {
            let options = ConsumerOptions {
                from: StartFrom::Cursor(from),
                credit_bytes: self.options.credit_bytes,
                ..ConsumerOptions::default()
            };
            let reader = self.client.consumer(&self.stream, options)?.assigned_among(stream_partitions);
            self.reader = Some(reader.only_partitions(partitions).reporting_to(self.stalls.clone()));
        } else {
            self.stalls.report(Vec::new());
        }
        self.reads = Some(changes);
        Ok(())
    }

    /// Converts a reader item for the application. Returns `None` for marks and for items from an outdated assignment.
    fn give(&self, item: Item) -> Option<GroupItem> {
        match item {
            Item::Event(event) => {
                let Given { epoch, may_be_repeated } =
                    self.may_give(event.lane, event.offset.plus(1), event.hlc)?;
                Some(GroupItem::Event(GroupEvent { event, may_be_repeated, epoch }))
            }
            Item::Gap(gap) => self.may_give(gap.lane, gap.next, Hlc::ZERO).map(|_| GroupItem::Gap(gap)),
            Item::Mark(_) => None,
        }
    }

    fn may_give(&self, lane: Lane, next: Offset, hlc: Hlc) -> Option<Given> {
        let changes = self.reads?;
        self.session.member(|member, now| member.give((lane, next, hlc), changes, now))
    }

    /// Drops the reader, so that the next attempt restarts from the member's position.
    fn broke_off(&mut self, error: ConsumeError) -> Result<(), GroupError> {
        (self.reader, self.reads) = (None, None);
        let since = *self.gone_since.get_or_insert_with(Instant::now);
        // The group soon reports the stream that has the name now.
        if is_gone(&error) && since.elapsed() < self.options.session_timeout {
            return Ok(());
        }
        self.gone_since = None;
        Err(error.into())
    }
}

/// Whether the error means that the stream was deleted.
fn is_gone(error: &ConsumeError) -> bool {
    match error {
        ConsumeError::OtherStream { .. } => true,
        ConsumeError::Client(SdkError::Refused(error)) => {
            matches!(error.reason, Reason::StreamNotFound | Reason::StreamRecreated)
        }
        _ => false,
    }
}

/// Returns the reader's next item, or waits forever if there is no reader.
async fn read(reader: Option<&mut Consumer>) -> Result<Item, ConsumeError> {
    match reader {
        Some(reader) => reader.next().await,
        None => std::future::pending().await,
    }
}

fn call(hook: Option<&Hook>, partitions: &[Partition]) {
    if let Some(hook) = hook
        && !partitions.is_empty()
    {
        hook(partitions);
    }
}
