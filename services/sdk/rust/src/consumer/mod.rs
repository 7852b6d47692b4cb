//! The consumer, which reads a stream through one subscription. After a failure, it subscribes again from its cursor.

mod gap_policy;
mod latest;
mod resume;
mod subscription;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use meridian_batch::{
    BatchError, BatchLimits, BatchRecordIter, BatchView, Header, decode_batch, decode_selected_records,
};
use meridian_types::{Cursor, CursorError, Hlc, Lane, Offset, Partition, StreamId, StreamName, Timestamp};
use meridian_wire::backoff::Backoff;
use meridian_wire::fault::{self, CallFailure};
use meridian_wire::v1::{subscribe_request::Request, subscribe_response::Response};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use tonic::Status;

pub use self::gap_policy::{GapError, GapPolicy, NextError};
pub use self::latest::Latest;
use self::resume::{BatchAction, ReadPosition};
use self::subscription::{Source, Subscription};
use crate::client::Client;
use crate::error::node_before_0_4_error;
use crate::filter_failures::{FilterFailure, FilterFailureReporter};
use crate::stalls::{StallReporter, StalledTransactions};
use crate::trace::Trace;
use crate::{ConsumerOptions, SdkError, StartFrom};

/// An error that stops a [`Consumer`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsumeError {
    /// The server rejected the request, or no node is reachable.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// Offsets are missing, and the server did not report a gap for them.
    #[error(
        "the node sent offset {found} of lane {lane}, but offset {expected} was next. The consumer \
         stopped without skipping any events. Resume from the last cursor, and run `meridian verify`"
    )]
    Hole {
        /// The affected lane.
        lane: Lane,
        /// The expected offset.
        expected: Offset,
        /// The received offset.
        found: Offset,
    },
    /// A batch is corrupt.
    #[error("the batch at offset {offset} of lane {lane} is damaged: {fault}; run `meridian verify`")]
    Damaged {
        /// The batch's lane.
        lane: Lane,
        /// The batch's first offset.
        offset: Offset,
        /// The validation error.
        fault: BatchError,
    },
    /// The position belongs to a different stream, for example because the stream was deleted and recreated.
    #[error(
        "cannot resume from this cursor: it is for stream id {expected}, but the stream has id {found}. \
         Either the stream was deleted and created again, or the cursor is for another stream. Read from \
         `start`"
    )]
    OtherStream {
        /// The id of the stream that the position belongs to.
        expected: StreamId,
        /// The id of the stream that currently has the name.
        found: StreamId,
    },
    /// The server's response violates the protocol.
    #[error("invalid response from the server: {0}; check that the client and node versions are compatible")]
    Protocol(String),
}

/// An item returned by [`Consumer::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// An event.
    Event(ConsumedEvent),
    /// A range of offsets that no reachable region stores.
    Gap(Gap),
    /// A progress report.
    Mark(Mark),
}

/// An item returned by [`Consumer::next_batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredItem {
    /// A batch.
    Batch(StoredBatch),
    /// A range of offsets that no reachable region stores.
    Gap(Gap),
    /// A progress report.
    Mark(Mark),
}

/// An encoded batch and its position. The bytes are identical in every region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// The batch's lane.
    pub lane: Lane,
    /// The offset of the batch's first event.
    pub base: Offset,
    /// The number of events in the batch.
    pub events: u32,
    /// The hybrid logical clock (HLC) time at which the batch was stored.
    pub hlc: Hlc,
    /// The batch, in Kafka's RecordBatch v2 format. With a [filter](Consumer::filter), it omits the offsets of the
    /// events that do not match, like a compacted Kafka batch.
    pub bytes: Bytes,
}

/// A consumed event and its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumedEvent {
    /// The event's lane.
    pub lane: Lane,
    /// The event's offset in its lane.
    pub offset: Offset,
    /// The hybrid logical clock (HLC) time at which the event's batch was stored.
    pub hlc: Hlc,
    /// The timestamp set by the producer.
    pub timestamp: Timestamp,
    /// The event's key.
    pub key: Option<Bytes>,
    /// The event's value. It shares memory with the other events of its batch.
    pub value: Option<Bytes>,
    /// The event's headers.
    pub headers: Vec<Header>,
}

impl ConsumedEvent {
    /// Returns the trace context from the event's headers, if present.
    pub fn trace(&self) -> Option<Trace> {
        Trace::of(&self.headers)
    }
}

/// A range of offsets, `[first, next)`, that no reachable region stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The affected lane.
    pub lane: Lane,
    /// The first missing offset.
    pub first: Offset,
    /// The first offset after the gap.
    pub next: Offset,
    /// The reason why the events are missing.
    pub reason: String,
}

/// A progress report: every event before the cursor has been delivered or precedes the requested start.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "checkpoint")]
pub struct Mark {
    /// The consumer's position.
    pub cursor: Cursor,
    /// Whether the consumer has received every event that the region stored when the mark was created.
    pub caught_up: bool,
}

/// Reads the events of all regions from one stream, through the client's region. Create one with [`Client::consumer`].
///
/// The consumer delivers each event once, in offset order within its lane. Only a home stream or an ordered stream
/// has an order between the lanes of a partition.
pub struct Consumer {
    client: Client,
    stream: v1::StreamRef,
    /// The stream's ID if this consumer reads a stream that has been deleted, otherwise `None`.
    deleted_stream_id: Option<StreamId>,
    options: ConsumerOptions,
    position: ReadPosition,
    start_cursor: Option<Cursor>,
    /// Events with an earlier timestamp are skipped.
    min_event_timestamp: Option<Timestamp>,
    /// Whether only the latest event of each key is delivered.
    delivers_only_latest_per_key: bool,
    /// A CEL expression, or empty for all events.
    filter: String,
    filter_failure_reporter: FilterFailureReporter,
    /// From the last `SubscribeStarted`.
    initial_purge_generation: u64,
    subscription: Option<Subscription>,
    current_batch: Option<PartlyReadBatch>,
    /// The gap at which [`GapPolicy::Stop`] has stopped the consumer. It is the next item.
    unpassed_gap: Option<Gap>,
    last_stream_offset: Option<Offset>,
    backoff: Backoff,
    /// The earliest time for the next connection attempt.
    retry_at: Option<Instant>,
    /// When the consumer began to wait for a server response that has not arrived yet.
    failing_since: Option<Instant>,
    /// When a node first and last reported that the next batch to read is corrupt.
    first_and_last_corruption_at: Option<(Instant, Instant)>,
    /// When tiered storage first failed at this cursor.
    tier_failure: Option<(Instant, Option<Cursor>)>,
    stall_reporter: StallReporter,
}

struct PartlyReadBatch {
    lane: Lane,
    hlc: Hlc,
    first_offset_to_deliver: Offset,
    records: BatchRecordIter,
    base_offset: Offset,
    /// The offset after the last event.
    end_offset: Offset,
    /// The encoded batch as received. Its length counts against the flow control credit.
    encoded_batch: Bytes,
    stream_offset_delta: Option<u64>,
}

impl PartlyReadBatch {
    fn stream_offset(&self, offset: Offset) -> Option<Offset> {
        self.stream_offset_delta?.checked_add(offset.0).map(Offset)
    }
}

/// A message of the subscription that concerns the consumer's caller.
pub(crate) enum ReceivedItem {
    /// A batch is ready in `Consumer::current_batch`.
    Batch,
    /// The lane has nothing to deliver before `next`, for example because those offsets are transaction markers.
    Skipped {
        lane: Lane,
        next: Offset,
    },
    Gap(Gap),
    Mark(Mark),
}

impl Consumer {
    pub(crate) fn new(client: Client, stream: &str, options: ConsumerOptions) -> Result<Self, ConsumeError> {
        // Leave the tenant empty, because it is resolved on the first read.
        let stream = v1::StreamRef {
            tenant: String::new(),
            stream: StreamName::new(stream).map_err(SdkError::from)?.into(),
        };
        let position = ReadPosition::new(options.from.clone());
        let backoff = client.backoff();
        let min_event_timestamp = match options.from {
            StartFrom::Time(time) => Some(time),
            _ => None,
        };
        Ok(Self {
            client,
            stream,
            deleted_stream_id: None,
            options,
            position,
            start_cursor: None,
            min_event_timestamp,
            delivers_only_latest_per_key: false,
            filter: String::new(),
            filter_failure_reporter: FilterFailureReporter::default(),
            initial_purge_generation: 0,
            subscription: None,
            current_batch: None,
            unpassed_gap: None,
            last_stream_offset: None,
            backoff,
            retry_at: None,
            failing_since: None,
            tier_failure: None,
            first_and_last_corruption_at: None,
            stall_reporter: StallReporter::default(),
        })
    }

    /// Skips events older than `time`, regardless of the start position. Call this before reading the first event.
    ///
    /// [`StartFrom::Time`](crate::StartFrom::Time) sets this filter automatically. A cursor does not store the filter,
    /// so set it again when you resume from such a consumer's cursor.
    #[must_use]
    pub fn not_before(mut self, time: Timestamp) -> Self {
        self.min_event_timestamp = Some(time);
        self
    }

    /// Delivers only the latest event of each key, like a compacted Kafka topic: first from the stored events, then
    /// from new events as they arrive. An event without a value is a tombstone, which deletes its key.
    ///
    /// Applying these events to a map, in order, gives the same result as applying all events. Either read from the
    /// start into an empty map, or resume from a cursor with the matching map. Call this before reading the first
    /// event.
    ///
    /// The node scans all events to be read before it delivers the first one. It rejects the subscription if the keys
    /// exceed its `limits.latest_by_key_bytes` setting. An older node without this feature causes
    /// [`Reason::VersionUnsupported`](crate::Reason::VersionUnsupported).
    #[must_use]
    #[doc(alias = "compaction")]
    pub fn latest_by_key(mut self) -> Self {
        self.delivers_only_latest_per_key = true;
        self
    }

    /// Delivers only the events that match a CEL expression, such as `headers.type == "refund" && value.amount > 100`.
    /// The node evaluates it, and the cursor advances past the other events. Call this before reading the first event.
    ///
    /// A cursor does not store the filter, so set it again when you resume. An invalid expression fails the first read.
    #[must_use]
    pub fn filter(mut self, expression: impl Into<String>) -> Self {
        self.filter = expression.into();
        self
    }

    /// Sets a callback for events that are skipped because the filter cannot be evaluated on them. It runs inside the
    /// read methods, before the cursor passes those events. Such events are also logged, at most every 10 seconds.
    #[must_use]
    pub fn on_filter_failure(mut self, callback: impl Fn(&FilterFailure) + Send + Sync + 'static) -> Self {
        self.filter_failure_reporter.callback = Some(Arc::new(callback));
        self
    }

    /// Delivers events, gaps and marks only for the given partitions. An empty list means all partitions. Call this
    /// before reading the first event.
    ///
    /// The cursor still includes the other partitions, at their start positions.
    #[must_use]
    pub fn only_partitions(mut self, partitions: impl IntoIterator<Item = Partition>) -> Self {
        self.position.set_partitions(partitions);
        self
    }

    /// Returns a watch channel with the stalled transactions that block this consumer because their region is
    /// unreachable.
    ///
    /// The list is updated with each [`Mark`], so only while the consumer is being read. New entries are also logged as
    /// warnings.
    pub fn stalled_transactions(&self) -> StalledTransactions {
        self.stall_reporter.subscribe()
    }

    /// Sets the partition count that the stream had when the group assigned this consumer's partitions. The server
    /// stops sending events if the stream gains partitions, because the assignment is then stale.
    pub(crate) fn with_assigned_partition_count(mut self, stream_partitions: u32) -> Self {
        self.position.partition_count_at_assignment = stream_partitions;
        self
    }

    pub(crate) fn with_stall_reporter(self, stall_reporter: StallReporter) -> Self {
        Self { stall_reporter, ..self }
    }

    pub(crate) fn for_deleted_stream(self, id: StreamId) -> Self {
        Self { deleted_stream_id: Some(id), ..self }
    }

    /// Returns the position after the last item from [`Consumer::next`]. A consumer in any region can resume from it.
    ///
    /// Returns `None` until the server has reported the start position.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.position.cursor()
    }

    /// Returns the position at which reading started, once the server has reported it. By the first item,
    /// [`Consumer::cursor`] can already be past transaction markers and aborted events.
    #[doc(hidden)]
    pub fn start_cursor(&self) -> Option<&Cursor> {
        self.start_cursor.as_ref()
    }

    /// Returns the stream offset of the last returned event, or of the first event of the last returned batch. It is
    /// the same in every region, and equals the Kafka offset. Only home streams and ordered streams have one.
    pub fn last_stream_offset(&self) -> Option<Offset> {
        self.last_stream_offset
    }

    /// Returns the next buffered event without waiting, or `None` if there is none.
    pub fn try_next(&mut self) -> Option<ConsumedEvent> {
        let batch = self.current_batch.as_mut()?;
        for record in batch.records.by_ref().filter(|record| record.offset >= batch.first_offset_to_deliver) {
            self.position.advance(batch.lane, record.offset.plus(1));
            let event = record.event;
            // Filter each event by time, because batches arrive whole and their events are not ordered by time.
            if self.min_event_timestamp.is_some_and(|min_timestamp| event.timestamp < min_timestamp) {
                continue;
            }
            self.last_stream_offset = batch.stream_offset(record.offset);
            return Some(ConsumedEvent {
                lane: batch.lane,
                offset: record.offset,
                hlc: batch.hlc,
                timestamp: event.timestamp,
                key: event.key,
                value: event.value,
                headers: event.headers,
            });
        }
        let bytes = batch.encoded_batch.len() as u64;
        self.current_batch = None;
        self.return_flow_control_credit(bytes);
        None
    }

    /// Waits for the next event, gap or mark. This method is cancel safe, so you can limit the wait with
    /// `tokio::time::timeout`.
    ///
    /// # Errors
    /// [`ConsumeError`]. After a transient failure, the consumer reconnects and resumes automatically.
    pub async fn next(&mut self) -> Result<Item, ConsumeError> {
        loop {
            if let Some(event) = self.try_next() {
                return Ok(Item::Event(event));
            }
            match self.next_message().await? {
                ReceivedItem::Batch | ReceivedItem::Skipped { .. } => {}
                ReceivedItem::Gap(gap) => return Ok(Item::Gap(gap)),
                ReceivedItem::Mark(mark) => return Ok(Item::Mark(mark)),
            }
        }
    }

    /// Waits for the next batch, gap or mark. You can mix calls to this method and [`Consumer::next`].
    ///
    /// Batches are returned whole, as stored, so the first one can begin before the start position.
    ///
    /// # Errors
    /// See [`Consumer::next`].
    pub async fn next_batch(&mut self) -> Result<StoredItem, ConsumeError> {
        loop {
            if let Some(batch) = self.current_batch.take() {
                self.last_stream_offset = batch.stream_offset(batch.base_offset);
                self.position.advance(batch.lane, batch.end_offset);
                let PartlyReadBatch { lane, hlc, records, base_offset: base, encoded_batch: bytes, .. } =
                    batch;
                let events = records.info().event_count;
                self.return_flow_control_credit(bytes.len() as u64);
                return Ok(StoredItem::Batch(StoredBatch { lane, base, events, hlc, bytes }));
            }
            match self.next_message().await? {
                ReceivedItem::Batch | ReceivedItem::Skipped { .. } => {}
                ReceivedItem::Gap(gap) => return Ok(StoredItem::Gap(gap)),
                ReceivedItem::Mark(mark) => return Ok(StoredItem::Mark(mark)),
            }
        }
    }

    /// Waits for the next message, reconnecting as needed. The previous batch must be used up. Cancel safe.
    pub(crate) async fn next_message(&mut self) -> Result<ReceivedItem, ConsumeError> {
        if let Some(gap) = self.unpassed_gap.take() {
            self.position.advance(gap.lane, gap.next);
            return Ok(ReceivedItem::Gap(gap));
        }
        if self.stream.tenant.is_empty() {
            self.stream.tenant = self.client.tenant().await?.into();
        }
        loop {
            if let Some(retry_at) = self.retry_at {
                tokio::time::sleep_until(retry_at).await;
                self.retry_at = None;
            }
            if let Some(locator) = &self.client.zone_locator {
                if self.subscription.is_none() {
                    locator.wait_for_first_lookup(&self.client).await;
                }
                // A latest-by-key subscription stays where it is, because another node would repeat its scan.
                self.subscription.take_if(|subscription| {
                    matches!(subscription.node, Source::Any(_))
                        && subscription.has_responded
                        && !self.delivers_only_latest_per_key
                        && locator.node(&self.client).is_some()
                });
            }
            let subscription = match &mut self.subscription {
                Some(subscription) => subscription,
                None => self.subscription.insert(Subscription::open(
                    &self.client,
                    (&self.stream, self.deleted_stream_id),
                    &self.position,
                    (self.min_event_timestamp, self.delivers_only_latest_per_key, &self.filter),
                    self.initial_purge_generation,
                    self.options.credit_bytes,
                )),
            };
            let response = if subscription.has_responded {
                subscription.next().await
            } else {
                // A node may accept the connection and never respond, so the first response has a deadline.
                let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
                let attempt_timeout = self.client.options().attempt_timeout;
                let timeout = self.options.timeout.min(crate::shell::MAX_CONFIGURED_DURATION);
                let deadline = (subscription.opened_at + attempt_timeout).min(failing_since + timeout);
                let first_response = tokio::time::timeout_at(deadline, subscription.responses.next()).await;
                first_response.unwrap_or_else(|_| {
                    // The overall timeout may have cut this attempt short, so prefer an earlier attempt's error.
                    let error_message =
                        self.client.trouble().unwrap_or_else(|| "request timed out".to_owned());
                    Some(Err(Status::deadline_exceeded(error_message)))
                })
            };
            let fault = match response {
                Some(Ok(message)) => {
                    if !subscription.has_responded {
                        subscription.has_responded = true;
                        if let Source::Any(node) = subscription.node {
                            self.client.mark_healthy(node);
                        }
                    }
                    self.failing_since = None;
                    self.backoff.reset();
                    if let Some(received) = self.handle_response(message)? {
                        return Ok(received);
                    }
                    continue;
                }
                Some(Err(status)) => {
                    let fault = self.client.retry_if_key_rotated(
                        fault::classify_status(&status),
                        subscription.authorization.as_ref(),
                    );
                    self.track_tier_failure(&status);
                    fault
                }
                None => CallFailure::from_transport_failure("the server ended the subscription"),
            };
            self.on_failure(fault)?;
        }
    }

    /// Records consumed bytes. Once they add up to a quarter of `credit_bytes`, returns them to the node as
    /// flow-control credit.
    fn return_flow_control_credit(&mut self, bytes: u64) {
        let Some(subscription) = &mut self.subscription else { return };
        subscription.unreturned_credit_bytes += bytes;
        if subscription.unreturned_credit_bytes >= self.options.credit_bytes.div_ceil(4) {
            let credit = Request::Credit(v1::Credit { bytes: subscription.unreturned_credit_bytes });
            if subscription.requests.try_send(v1::SubscribeRequest { request: Some(credit) }).is_ok() {
                subscription.unreturned_credit_bytes = 0;
            }
        }
    }

    fn handle_response(
        &mut self,
        message: v1::SubscribeResponse,
    ) -> Result<Option<ReceivedItem>, ConsumeError> {
        match message.response {
            Some(Response::Started(started)) => {
                let (cursor, stream) = (parse_cursor(&started.cursor)?, StreamId(started.stream_id));
                if let Some(deleted_stream) = self.deleted_stream_id.filter(|id| *id != stream) {
                    // A node of release 0.1.0 cannot read deleted streams, and serves the live stream with the same
                    // name instead.
                    let error_message = format!(
                        "the consumer requested a deleted stream (id {deleted_stream}), but the node \
                         returned a different stream (id {stream})"
                    );
                    return Err(ConsumeError::Protocol(error_message));
                }
                if self.delivers_only_latest_per_key && !started.latest_by_key {
                    let message = "this node runs an older version that cannot deliver only the latest event of each \
                     key; upgrade the node, or read all events";
                    return Err(SdkError::from(ApiError::new(Reason::VersionUnsupported, message)).into());
                }
                if !self.filter.is_empty() && !started.filtered {
                    return Err(SdkError::from(node_before_0_4_error("filter events")).into());
                }
                self.initial_purge_generation = started.initial_purge_generation;
                if started.cursor_translated {
                    self.position.replace_cursor(cursor.clone());
                }
                self.start_cursor.get_or_insert_with(|| cursor.clone());
                self.position.on_started(stream, cursor)?;
                Ok(None)
            }
            Some(Response::Batch(batch)) => {
                self.handle_batch(batch)?;
                Ok(self.current_batch.is_some().then_some(ReceivedItem::Batch))
            }
            Some(Response::Gap(gap)) => {
                let lane = parse_lane(gap.lane.as_ref())?;
                let new_range = self.position.on_gap(lane, Offset(gap.first), Offset(gap.next))?;
                Ok(new_range
                    .map(|(first, next)| ReceivedItem::Gap(Gap { lane, first, next, reason: gap.reason })))
            }
            Some(Response::Skipped(skipped)) => {
                let lane = parse_lane(skipped.lane.as_ref())?;
                let new_range = self.position.on_gap(lane, Offset(skipped.first), Offset(skipped.next))?;
                Ok(new_range.map(|(_, next)| ReceivedItem::Skipped { lane, next }))
            }
            Some(Response::Mark(mark)) => {
                self.position.on_mark(&parse_cursor(&mark.cursor)?)?;
                self.stall_reporter.report(mark.stalled);
                if !mark.warning.is_empty() {
                    tracing::warn!("{}", mark.warning);
                }
                let cursor = self.position.cursor().cloned();
                Ok(cursor.map(|cursor| ReceivedItem::Mark(Mark { cursor, caught_up: mark.caught_up })))
            }
            Some(Response::FilterFailure(v1::FilterFailure { lane, offsets, reason })) => {
                self.filter_failure_reporter.report(parse_lane(lane.as_ref())?, offsets, reason);
                Ok(None)
            }
            Some(Response::Events(_)) => {
                Err(ConsumeError::Protocol("received events, expected batches".to_owned()))
            }
            // A message type from a newer server, which can be ignored.
            None => Ok(None),
        }
    }

    fn handle_batch(&mut self, batch: v1::Batch) -> Result<(), ConsumeError> {
        let lane = parse_lane(batch.lane.as_ref())?;
        let (base_offset, bytes) = (Offset(batch.base_offset), batch.batch.len() as u64);
        match self.position.classify_batch(lane, base_offset, batch.events, Offset(batch.first_wanted))? {
            BatchAction::Skip => self.return_flow_control_credit(bytes),
            BatchAction::DeliverFrom(first_offset_to_deliver) => {
                let to_damaged_error = |fault| ConsumeError::Damaged { lane, offset: base_offset, fault };
                let records = match self.filter.is_empty() {
                    true => decode_batch(batch.batch.clone(), &BatchLimits::FOR_STORED_BATCHES),
                    false => decode_selected_records(batch.batch.clone()),
                };
                let records = records.map_err(to_damaged_error)?;
                let view = BatchView::new(&batch.batch).map_err(to_damaged_error)?;
                let (events, first_offset) = (i64::from(view.last_offset_delta()) + 1, view.base_offset());
                if events != i64::from(batch.events) || first_offset != base_offset {
                    return Err(ConsumeError::Protocol(format!(
                        "expected a batch of {} events from offset {base_offset} in lane {lane}, but \
                         received {events} events from offset {first_offset}",
                        batch.events,
                    )));
                }
                self.current_batch = Some(PartlyReadBatch {
                    lane,
                    hlc: Hlc(batch.hlc),
                    first_offset_to_deliver,
                    records,
                    base_offset,
                    end_offset: base_offset.plus(batch.events.into()),
                    encoded_batch: batch.batch,
                    stream_offset_delta: batch.stream_offset_delta,
                });
            }
        }
        Ok(())
    }

    /// Counts a failure of the bucket towards the timeout until the cursor advances, although each resubscription succeeds.
    fn track_tier_failure(&mut self, status: &Status) {
        if ApiError::from_status(status)
            .is_some_and(|error| error.reason == Reason::NotReady && error.metadata.contains_key("tier"))
        {
            let cursor = self.position.cursor().cloned();
            self.tier_failure.take_if(|(_, failed_at)| *failed_at != cursor);
            let first_failed_at = self.tier_failure.get_or_insert((Instant::now(), cursor)).0;
            // Setting this earlier would cut the last attempt short, and replace the bucket's error with a timeout.
            if first_failed_at.elapsed() >= self.options.timeout {
                self.failing_since = Some(first_failed_at);
            }
        }
    }

    /// Drops the subscription and schedules a retry, or returns the error if it is final.
    fn on_failure(&mut self, fault: CallFailure) -> Result<(), ConsumeError> {
        let node = self.subscription.take().map(|subscription| subscription.node);
        let now = Instant::now();
        let time_failing = now.saturating_duration_since(*self.failing_since.get_or_insert(now));
        let fault = self.retry_if_damaged(fault, now);
        let fault = self.retry_if_recently_deleted(fault, time_failing);
        match fault {
            CallFailure::Retryable { retry_after, ref description, .. }
                if time_failing < self.options.timeout =>
            {
                if let Some(fatal) = self.client.fatal_connect_error() {
                    return Err(fatal.into());
                }
                tracing::debug!(
                    endpoints = self.client.endpoints(),
                    fault = description,
                    "subscription interrupted"
                );
                if let Some(node) = node {
                    node.on_failure(&self.client, &fault);
                }
                let remaining_time = self.options.timeout - time_failing;
                let retry_delay = self
                    .backoff
                    .next_delay()
                    .max(retry_after.unwrap_or_default())
                    .min(remaining_time.max(MIN_RETRY_DELAY));
                self.retry_at = Some(now + retry_delay);
                Ok(())
            }
            // Either reason can mean that the stream was recreated: the server reports `StreamNotFound` if the
            // consumer has not yet learnt the stream's ID from an event.
            CallFailure::Rejected(error)
                if matches!(error.reason, Reason::StreamRecreated | Reason::StreamNotFound) =>
            {
                Err(self.explain_if_stream_recreated(error))
            }
            // An older node does not recognise `filtered_start` as the subscription's first message.
            CallFailure::Rejected(error)
                if !self.filter.is_empty() && error.message.starts_with("the first message") =>
            {
                Err(SdkError::from(node_before_0_4_error("filter events")).into())
            }
            fault => Err(SdkError::from_failure(fault, self.client.endpoints(), time_failing).into()),
        }
    }

    /// Returns `OtherStream` if the rejection shows that the stream was recreated with a new ID, and the consumer has a
    /// cursor. Otherwise returns the rejection itself.
    fn explain_if_stream_recreated(&self, error: ApiError) -> ConsumeError {
        let new_stream_id = error.metadata.get("stream_id").and_then(|id| id.parse().ok()).map(StreamId);
        match (self.position.cursor(), new_stream_id) {
            (Some(cursor), Some(new_stream_id)) => {
                ConsumeError::OtherStream { expected: cursor.stream, found: new_stream_id }
            }
            _ => SdkError::Refused(error).into(),
        }
    }

    /// Makes `StreamNotFound` retryable for up to `STREAM_RECREATE_GRACE_PERIOD`. If the stream is recreated in that time, the
    /// consumer can report that the stream was recreated, instead of that it was not found.
    fn retry_if_recently_deleted(&self, fault: CallFailure, waited: Duration) -> CallFailure {
        match fault {
            CallFailure::Rejected(error)
                if error.reason == Reason::StreamNotFound
                    && !error.metadata.contains_key("stream_id")
                    && self.position.cursor().is_some()
                    && waited < STREAM_RECREATE_GRACE_PERIOD.min(self.options.timeout) =>
            {
                CallFailure::Retryable {
                    retry_after: None,
                    reason: Some(error.reason),
                    description: error.to_string(),
                }
            }
            fault => fault,
        }
    }

    /// Makes a damaged-data error retryable until the consumer's timeout, because the data may be repaired, or be
    /// intact on another node.
    ///
    /// The time since the first such error is tracked separately from `failing_since`, because each successful
    /// resubscription resets `failing_since`.
    fn retry_if_damaged(&mut self, fault: CallFailure, now: Instant) -> CallFailure {
        let CallFailure::Rejected(error) = &fault else { return fault };
        if error.reason != Reason::Damaged {
            return fault;
        }
        let timeout = self.options.timeout;
        let recent_damage_report_times = self.first_and_last_corruption_at.filter(|(_, last_reported_at)| {
            now.saturating_duration_since(*last_reported_at) < timeout.max(MAX_DAMAGE_REPORT_INTERVAL)
        });
        let first_reported_at =
            recent_damage_report_times.map_or(now, |(first_reported_at, _)| first_reported_at);
        self.first_and_last_corruption_at = Some((first_reported_at, now));
        if now.saturating_duration_since(first_reported_at) >= timeout {
            return fault;
        }
        let retry_after = Some(error.retry_after.unwrap_or(DAMAGED_READ_RETRY_DELAY));
        CallFailure::Retryable { retry_after, reason: Some(error.reason), description: error.to_string() }
    }
}

/// How long to wait for a deleted stream to be recreated.
const STREAM_RECREATE_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Delay before rereading damaged data. It gives a repair time to finish, because reopening a subscription is costly.
const DAMAGED_READ_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Reports that are closer than this concern the same damage. A node waits 10 seconds for a repair before each report.
const MAX_DAMAGE_REPORT_INTERVAL: Duration = Duration::from_secs(30);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);

fn parse_cursor(bytes: &[u8]) -> Result<Cursor, ConsumeError> {
    Cursor::from_bytes(bytes).map_err(|error: CursorError| ConsumeError::Protocol(error.to_string()))
}

fn parse_lane(message: Option<&v1::Lane>) -> Result<Lane, ConsumeError> {
    let lane = message.ok_or_else(|| ConsumeError::Protocol("a message has no lane".to_owned()))?;
    Lane::try_from(lane).map_err(|error| ConsumeError::Protocol(error.to_string()))
}
