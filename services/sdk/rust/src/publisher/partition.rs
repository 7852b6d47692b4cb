//! The send queue of one partition: an open batch, closed batches, and a window of sequenced batches. Performs no I/O.
//!
//! A batch gets its producer, epoch and sequence when it enters the window, and never changes after that. The window
//! spans at most [`MAX_IN_FLIGHT_BATCHES_PER_PARTITION`] batches from the oldest unacknowledged one, because a server remembers only
//! that many.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, BufferPool, Codec, DELIVER_AT_HEADER, Event, IdempotentProducer,
    ProducerSequence,
};
use meridian_types::{ProducerEpoch, ProducerId};

use super::error::{PublishError, Stored};
use super::receipt::BatchWaiters;
use crate::client::NodeIndex;

/// The maximum number of batches in flight per partition. Matches Kafka's `max.in.flight.requests.per.connection` with
/// idempotence.
pub(super) const MAX_IN_FLIGHT_BATCHES_PER_PARTITION: usize = 5;
/// An upper bound on the bytes of a record's varints, used to decide whether an event fits in a batch.
const RECORD_OVERHEAD_BYTES: usize = 40;

/// A producer session issued by the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProducerSession {
    pub(super) id: ProducerId,
    pub(super) epoch: ProducerEpoch,
    /// A counter of this publisher's producer sessions, starting at 1. A partition uses each session at most once,
    /// because its sequence numbers always start at 0.
    pub(super) generation: u64,
}

/// A batch that has no sequence number yet.
pub(super) struct PendingBatch<W> {
    builder: BatchBuilder,
    keyed_event_ranges: KeyedEventRanges,
    has_delivery_times: bool,
    waiters: W,
}

/// Records which events of a batch were partitioned by key, as ranges of event indexes: `[start, end, start, end, …]`.
#[derive(Debug, Default)]
pub(super) struct KeyedEventRanges(Vec<u32>);

impl KeyedEventRanges {
    fn record_event(&mut self, index: u32, by_key: bool) {
        if by_key != (self.0.len() % 2 == 1) {
            self.0.push(index);
        }
    }

    fn has_keyed_events(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn contains(&self, index: u32) -> bool {
        self.0.partition_point(|boundary| *boundary <= index) % 2 == 1
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchState {
    /// Waiting to be sent or resent.
    Unsent,
    /// Sent on the current connection. `was_oldest_unacked` is true if all earlier batches were acknowledged at that time.
    Sent { was_oldest_unacked: bool },
    /// Acknowledged, but still queued behind an unacknowledged batch.
    Acked,
    /// This batch and all later ones are certainly not stored, and the server will never accept their sequence numbers.
    /// This happens after a partition increase, for example.
    NotStored,
}

/// A batch with an assigned sequence number.
pub(super) struct SequencedBatch<W> {
    pub(super) sequence: ProducerSequence,
    pub(super) event_count: u32,
    pub(super) bytes: Bytes,
    keyed_event_ranges: KeyedEventRanges,
    pub(super) has_delivery_times: bool,
    /// The callers that wait for the batch's events, or `None` once the batch is acknowledged.
    waiters: Option<W>,
    pub(super) state: BatchState,
    /// The number of times the batch was sent, over all connections.
    pub(super) send_attempts: u32,
    /// The server's permanent error. The batch fails once all earlier batches are resolved, and no later batch is sent.
    pub(super) rejection: Option<PublishError>,
    /// If not 0, every further attempt asks the server to abandon the batch.
    abandon_term: u32,
}

/// A batch that is ready to be written to the connection.
pub(super) struct OutgoingBatch {
    pub(super) sequence: ProducerSequence,
    pub(super) bytes: Bytes,
    /// True if some of the batch's events were partitioned by key.
    pub(super) has_keyed_events: bool,
    pub(super) has_delivery_times: bool,
    pub(super) abandon_term: u32,
}

/// An unstored batch that was removed from its partition's send queue, because its events may need to move to other
/// partitions.
pub(super) struct BatchToRequeue<W> {
    pub(super) batch: Bytes,
    pub(super) keyed_event_ranges: KeyedEventRanges,
    pub(super) waiters: W,
}

/// A batch whose events will not be sent again.
pub(super) struct DiscardedBatch<W> {
    pub(super) waiters: W,
    pub(super) event_count: u32,
    pub(super) send_attempts: u32,
}

pub(super) struct PartitionSendQueue<W> {
    codec: Codec,
    max_batch_bytes: usize,
    max_event_bytes: usize,
    session: Option<ProducerSession>,
    /// The generation of the last producer session in which this partition sent batches.
    last_session_generation: u64,
    next_sequence: ProducerSequence,
    pub(super) sequenced_batches: VecDeque<SequencedBatch<W>>,
    pub(super) closed_batches: VecDeque<PendingBatch<W>>,
    open_batch: Option<PendingBatch<W>>,
    /// Whether sending of new batches is suspended because the stream's partition count is changing.
    pub(super) is_draining: bool,
    /// The number of requests awaiting a response. While any request is outstanding, no batch is resent or sent to a
    /// different node.
    pub(super) outstanding_request_count: usize,
    /// The node that receives this partition's next batches.
    target_node: NodeIndex,
    /// The node to which this partition's in-flight requests were sent.
    in_flight_node: Option<NodeIndex>,
    /// When `target_node` began to differ from `in_flight_node`.
    target_changed_at: Option<Instant>,
    /// The time of the first error in the current series of sequence errors, and the number of errors in the series.
    /// Errors caused by the rejection of an earlier batch do not count.
    sequence_error_streak: Option<(Instant, u32)>,
    /// Sending resumes after this time, once all outstanding requests have a response.
    paused_until: Option<Instant>,
    /// Set when the stream was deleted. Nothing is sent until all outstanding requests have a response.
    pub(super) is_stream_gone: bool,
    /// The number of rejections since the last acknowledgement, used for the backoff.
    pub(super) consecutive_rejections: u32,
    last_used_at: Instant,
}

impl<W> PartitionSendQueue<W> {
    /// Returns the waiters of all batches that are neither acknowledged nor failed yet.
    pub(super) fn pending_waiters(&self) -> impl Iterator<Item = &W> {
        let sequenced = self.sequenced_batches.iter().filter_map(|batch| batch.waiters.as_ref());
        sequenced.chain(self.closed_batches.iter().chain(&self.open_batch).map(|batch| &batch.waiters))
    }
}

impl<W: BatchWaiters> PartitionSendQueue<W> {
    pub(super) fn new(codec: Codec, max_batch_bytes: usize, max_event_bytes: usize, now: Instant) -> Self {
        Self {
            codec,
            max_batch_bytes,
            max_event_bytes,
            session: None,
            last_session_generation: 0,
            next_sequence: ProducerSequence::ZERO,
            sequenced_batches: VecDeque::new(),
            closed_batches: VecDeque::new(),
            open_batch: None,
            is_draining: false,
            outstanding_request_count: 0,
            target_node: NodeIndex(0),
            in_flight_node: None,
            target_changed_at: None,
            sequence_error_streak: None,
            paused_until: None,
            is_stream_gone: false,
            consecutive_rejections: 0,
            last_used_at: now,
        }
    }

    /// Returns whether `event` would exceed the size limit of the open batch.
    pub(super) fn would_overflow_open_batch(&self, event: &Event) -> bool {
        let overhead_bytes = RECORD_OVERHEAD_BYTES + 10 * event.headers.len();
        self.open_batch.as_ref().is_some_and(|open_batch| {
            !open_batch.builder.is_empty()
                && open_batch.builder.uncompressed_bytes() + event.payload_bytes() + overhead_bytes
                    > self.max_batch_bytes
        })
    }

    /// Appends an event to the open batch, starting a new batch if it does not fit.
    pub(super) fn push(
        &mut self,
        event: &Event,
        by_key: bool,
        waiter: W::EventEntry,
        pool: &mut BufferPool,
    ) -> Result<W::ResultHandle, BatchError> {
        if self.would_overflow_open_batch(event) {
            self.close_open_batch();
        }
        let limits = BatchLimits { max_event_bytes: self.max_event_bytes, ..BatchLimits::DEFAULT };
        loop {
            let open_batch = self.open_batch.get_or_insert_with(|| PendingBatch {
                builder: BatchBuilder::new(self.codec).with_limits(limits),
                keyed_event_ranges: KeyedEventRanges::default(),
                has_delivery_times: false,
                waiters: W::default(),
            });
            let pool_threshold_bytes = pool.min_pooled_batch_bytes();
            if open_batch.builder.uncompressed_bytes() < pool_threshold_bytes
                && open_batch.builder.uncompressed_bytes() + event.payload_bytes() >= pool_threshold_bytes
            {
                open_batch.builder.reuse_allocation(pool.take());
            }
            match open_batch.builder.push(event) {
                Ok(()) => {
                    open_batch.keyed_event_ranges.record_event(open_batch.builder.event_count() - 1, by_key);
                    open_batch.has_delivery_times |=
                        event.headers.iter().any(|header| header.key == DELIVER_AT_HEADER);
                    return Ok(open_batch.waiters.add(waiter));
                }
                Err(error) if error.is_full() && !open_batch.builder.is_empty() => self.close_open_batch(),
                Err(error) => return Err(error),
            }
        }
    }

    /// Closes the open batch, unless it is empty.
    pub(super) fn close_open_batch(&mut self) {
        self.closed_batches.extend(self.open_batch.take_if(|open_batch| !open_batch.builder.is_empty()));
    }

    /// Returns whether any batch still needs a sequence number.
    pub(super) fn has_unsequenced_batches(&self) -> bool {
        !self.closed_batches.is_empty()
            || self.open_batch.as_ref().is_some_and(|open_batch| !open_batch.builder.is_empty())
    }

    /// Returns whether any batch is queued or unacknowledged.
    pub(super) fn has_pending_batches(&self) -> bool {
        !self.sequenced_batches.is_empty() || self.has_unsequenced_batches()
    }

    /// Drops the session if the partition was idle for so long that the server may have forgotten it.
    pub(super) fn expire_session(&mut self, now: Instant, idle_timeout: Duration) {
        if self.sequenced_batches.is_empty()
            && now.saturating_duration_since(self.last_used_at) >= idle_timeout
        {
            self.session = None;
        }
    }

    /// Returns whether queued batches cannot be sent until a new producer session starts.
    pub(super) fn needs_session(&self, current_session: Option<&ProducerSession>) -> bool {
        self.session.is_none()
            && !self.is_draining
            && self.sequenced_batches.is_empty()
            && self.has_unsequenced_batches()
            && current_session.is_none_or(|session| session.generation <= self.last_session_generation)
    }

    /// Returns the index of the next batch to send. All earlier batches are in flight or acknowledged, because batches
    /// are always sent, and resent, in sequence order.
    fn first_unsent_index(&self) -> Option<usize> {
        self.sequenced_batches
            .iter()
            .position(|batch| batch.state == BatchState::Unsent || batch.rejection.is_some())
            .filter(|index| self.sequenced_batches[*index].rejection.is_none())
    }

    fn can_assign_next_sequence(&self, current_session: Option<&ProducerSession>) -> bool {
        self.has_unsequenced_batches()
            && !self.is_draining
            && self.sequenced_batches.len() < MAX_IN_FLIGHT_BATCHES_PER_PARTITION
            && self.sequenced_batches.iter().all(|batch| batch.rejection.is_none())
            && (self.session.is_some()
                || current_session.is_some_and(|session| session.generation > self.last_session_generation))
    }

    /// Returns the node that receives this partition's next batches.
    pub(super) fn target_node(&self) -> NodeIndex {
        self.target_node
    }

    /// Sets the target node. Sending to it starts once no request is outstanding at the previous node.
    pub(super) fn set_target(&mut self, now: Instant, target: NodeIndex) {
        self.target_node = target;
        let is_changing_node = self.in_flight_node.is_some_and(|at| at != target);
        self.target_changed_at = if is_changing_node { self.target_changed_at.or(Some(now)) } else { None };
    }

    /// Returns when the partition's target node changed, if responses from the previous node are still outstanding.
    pub(super) fn target_changed_at(&self) -> Option<Instant> {
        self.target_changed_at
    }

    /// Returns whether requests are outstanding at `node`.
    pub(super) fn has_requests_in_flight_to(&self, node: NodeIndex) -> bool {
        self.in_flight_node == Some(node)
    }

    /// Records a sequence error that the failure of an earlier batch does not explain. Returns the time since the first
    /// of the consecutive sequence errors, and their count.
    pub(super) fn record_sequence_error(&mut self, now: Instant) -> (Duration, u32) {
        let (since, count) = self.sequence_error_streak.unwrap_or((now, 0));
        self.sequence_error_streak = Some((since, count + 1));
        (now.saturating_duration_since(since), count + 1)
    }

    /// Resets the count of consecutive sequence errors.
    pub(super) fn clear_sequence_errors(&mut self) {
        self.sequence_error_streak = None;
    }

    /// Records the response to one outstanding request.
    pub(super) fn on_response(&mut self) {
        self.outstanding_request_count = self.outstanding_request_count.saturating_sub(1);
        if self.outstanding_request_count == 0 {
            (self.in_flight_node, self.target_changed_at) = (None, None);
        }
    }

    /// Returns whether [`PartitionSendQueue::next_to_send`] would return a batch.
    pub(super) fn has_batch_to_send(&self, now: Instant, current_session: Option<&ProducerSession>) -> bool {
        if self.is_stream_gone || self.in_flight_node.is_some_and(|at| at != self.target_node) {
            return false;
        }
        if let Some(pause_end) = self.paused_until
            && (self.outstanding_request_count > 0 || now < pause_end)
        {
            return false;
        }
        self.first_unsent_index().is_some() || self.can_assign_next_sequence(current_session)
    }

    /// Ends the retry backoff if it has elapsed and no request is outstanding.
    pub(super) fn clear_elapsed_backoff(&mut self, now: Instant) {
        self.paused_until =
            self.paused_until.filter(|pause_end| self.outstanding_request_count > 0 || now < *pause_end);
    }

    /// Returns when the retry backoff ends, if nothing else prevents sending.
    pub(super) fn backoff_ends_at(&self) -> Option<Instant> {
        self.paused_until.filter(|_| self.outstanding_request_count == 0 && self.has_pending_batches())
    }

    /// Returns the next batch to send, retries first, or `None` if nothing can be sent now.
    ///
    /// # Errors
    /// [`BatchError`] if a codec fails, with the batch's waiters.
    pub(super) fn next_to_send(
        &mut self,
        now: Instant,
        current_session: Option<&ProducerSession>,
    ) -> Result<Option<OutgoingBatch>, (BatchError, DiscardedBatch<W>)> {
        if !self.has_batch_to_send(now, current_session) {
            return Ok(None);
        }
        self.paused_until = None;
        if self.first_unsent_index().is_none() {
            self.assign_sequence_to_next_batch(current_session)?;
        }
        let Some(index) = self.first_unsent_index() else { return Ok(None) };
        let was_oldest_unacked =
            self.sequenced_batches.iter().take(index).all(|batch| batch.state == BatchState::Acked);
        let batch = &mut self.sequenced_batches[index];
        let has_keyed_events = batch.keyed_event_ranges.has_keyed_events();
        batch.state = BatchState::Sent { was_oldest_unacked };
        batch.send_attempts += 1;
        self.outstanding_request_count += 1;
        self.in_flight_node = Some(self.target_node);
        self.last_used_at = now;
        Ok(Some(OutgoingBatch {
            sequence: batch.sequence,
            bytes: batch.bytes.clone(),
            has_keyed_events,
            has_delivery_times: batch.has_delivery_times,
            abandon_term: batch.abandon_term,
        }))
    }

    fn assign_sequence_to_next_batch(
        &mut self,
        current_session: Option<&ProducerSession>,
    ) -> Result<(), (BatchError, DiscardedBatch<W>)> {
        let session = match (self.session, current_session) {
            (Some(session), _) => session,
            (None, Some(&session)) => {
                self.start_session(session);
                session
            }
            (None, None) => return Ok(()),
        };
        if self.closed_batches.is_empty() {
            self.close_open_batch();
        }
        let Some(PendingBatch { builder, keyed_event_ranges, has_delivery_times, waiters }) =
            self.closed_batches.pop_front()
        else {
            return Ok(());
        };
        let (event_count, sequence) = (builder.event_count(), self.next_sequence);
        let producer = IdempotentProducer { id: session.id, epoch: session.epoch, base_sequence: sequence };
        let bytes = match builder.with_producer(producer).build() {
            Ok(bytes) => bytes,
            Err(error) => return Err((error, DiscardedBatch { waiters, event_count, send_attempts: 0 })),
        };
        self.next_sequence = sequence.plus(event_count);
        let (state, send_attempts, rejection) = (BatchState::Unsent, 0, None);
        let waiters = Some(waiters);
        self.sequenced_batches.push_back(SequencedBatch {
            sequence,
            event_count,
            bytes,
            keyed_event_ranges,
            has_delivery_times,
            waiters,
            state,
            send_attempts,
            rejection,
            abandon_term: 0,
        });
        Ok(())
    }

    fn start_session(&mut self, session: ProducerSession) {
        self.session = Some(session);
        self.last_session_generation = session.generation;
        self.next_sequence = ProducerSequence::ZERO;
    }

    /// Stops sending, because the stream was deleted.
    pub(super) fn mark_stream_gone(&mut self) {
        (self.is_stream_gone, self.is_draining) = (true, true);
    }

    /// Returns whether the stream was deleted and the partition has not switched to a new one yet.
    pub(super) fn is_stream_gone(&self) -> bool {
        self.is_stream_gone
    }

    /// Returns whether the stream was deleted and this partition has no outstanding requests.
    pub(super) fn is_old_stream_drained(&self) -> bool {
        self.is_stream_gone && self.outstanding_request_count == 0
    }

    /// Ends the producer session and marks unacknowledged batches as not stored, after the stream was deleted. Returns
    /// `false` if any of those batches may have been stored in the deleted stream.
    pub(super) fn mark_all_not_stored(&mut self) -> bool {
        self.session = None;
        let mut unresolved_batches = self
            .sequenced_batches
            .iter_mut()
            .filter(|batch| !matches!(batch.state, BatchState::Acked | BatchState::NotStored));
        unresolved_batches.all(|batch| {
            batch.state = BatchState::NotStored;
            batch.send_attempts == 0 && batch.rejection.is_none()
        })
    }

    /// Whether every batch is either acknowledged or certainly not stored.
    pub(super) fn are_all_outcomes_known(&self) -> bool {
        let is_resolved =
            |batch: &SequencedBatch<W>| matches!(batch.state, BatchState::Acked | BatchState::NotStored);
        self.sequenced_batches.iter().all(|batch| batch.send_attempts == 0 || is_resolved(batch))
    }

    /// Prepares for failover to another region. No request may be outstanding.
    ///
    /// Batches that are certainly not stored are marked `NotStored`, so that they are resent. A batch that may have
    /// been stored is also resent if `republish` is set. Otherwise it is returned, and the caller must report it as
    /// failed.
    pub(super) fn leave_region(&mut self, republish: bool) -> Vec<DiscardedBatch<W>> {
        (self.session, self.paused_until, self.sequence_error_streak, self.consecutive_rejections) =
            (None, None, None, 0);
        let mut possibly_stored_batches = Vec::new();
        let is_unresolved = |batch: &&mut SequencedBatch<W>| {
            !matches!(batch.state, BatchState::Acked | BatchState::NotStored)
        };
        for batch in self.sequenced_batches.iter_mut().filter(is_unresolved) {
            let is_rejected =
                batch.rejection.as_ref().is_some_and(|rejection| rejection.stored() == Stored::No);
            if republish || is_rejected || batch.send_attempts == 0 {
                batch.state = BatchState::NotStored;
            } else if let Some(waiters) = batch.waiters.take() {
                batch.state = BatchState::Acked;
                possibly_stored_batches.push(DiscardedBatch {
                    waiters,
                    event_count: batch.event_count,
                    send_attempts: batch.send_attempts,
                });
            }
        }
        possibly_stored_batches
    }

    /// Schedules unacknowledged batches to be resent in order, after `until` and once all outstanding requests have a
    /// response.
    pub(super) fn schedule_resend(&mut self, until: Instant) {
        self.paused_until = Some(self.paused_until.map_or(until, |pause_end| pause_end.max(until)));
    }

    /// Marks all in-flight batches as unsent, because the connection was lost or abandoned.
    pub(super) fn on_disconnected(&mut self) {
        self.outstanding_request_count = 0;
        (self.in_flight_node, self.target_changed_at) = (None, None);
        for batch in &mut self.sequenced_batches {
            if matches!(batch.state, BatchState::Sent { .. }) {
                batch.state = BatchState::Unsent;
            }
        }
    }

    /// Stops sending new batches until all sent batches have a response and `take_unstored_batches` has removed the
    /// unstored ones.
    pub(super) fn start_draining(&mut self) {
        self.is_draining = true;
    }

    /// Returns whether no request is outstanding and every sent batch is known to be stored or not stored.
    pub(super) fn is_drained(&self) -> bool {
        self.outstanding_request_count == 0
            && self
                .sequenced_batches
                .iter()
                .all(|batch| matches!(batch.state, BatchState::Acked | BatchState::NotStored))
    }

    /// Marks the batch with `sequence` and all later batches as not stored, after a partition increase. The later
    /// batches cannot be stored, because there is now a gap before their sequence numbers.
    ///
    /// With `abandon_term`, a replaced home may have stored them. Each is then resent, and needs its own rejection.
    pub(super) fn on_partitions_changed(&mut self, sequence: ProducerSequence, abandon_term: Option<u32>) {
        for batch in self.sequenced_batches.iter_mut().skip_while(|batch| batch.sequence != sequence) {
            if let Some(term) = abandon_term {
                batch.abandon_term = batch.abandon_term.max(term);
            } else if batch.sequence == sequence || batch.abandon_term == 0 {
                batch.state = BatchState::NotStored;
            }
        }
    }

    /// Removes and returns, in order, all batches that are not stored. If any of these batches has a sequence number,
    /// the producer session is ended, so that requests still in flight cannot be appended.
    pub(super) fn take_unstored_batches(&mut self) -> Vec<BatchToRequeue<W>> {
        self.close_open_batch();
        let mut reclaimed_batches = Vec::new();
        for batch in self.sequenced_batches.drain(..).filter(|batch| batch.state == BatchState::NotStored) {
            self.session = None;
            let SequencedBatch { bytes, keyed_event_ranges, waiters: Some(waiters), .. } = batch else {
                continue;
            };
            reclaimed_batches.push(BatchToRequeue { batch: bytes, keyed_event_ranges, waiters });
        }
        for PendingBatch { builder, keyed_event_ranges, waiters, .. } in self.closed_batches.drain(..) {
            // Skip compression, because the batch is decoded again immediately.
            let batch = builder.with_codec(Codec::None).build();
            let batch = batch.unwrap_or_else(|error| unreachable!("a closed batch must encode: {error}"));
            reclaimed_batches.push(BatchToRequeue { batch, keyed_event_ranges, waiters });
        }
        reclaimed_batches
    }

    /// Marks a batch as permanently rejected.
    pub(super) fn reject_batch(&mut self, sequence: ProducerSequence, error: PublishError) {
        if let Some(batch) = self.sequenced_batches.iter_mut().find(|batch| batch.sequence == sequence) {
            batch.rejection = Some(error);
        }
    }

    /// Marks a batch as acknowledged and takes its waiters.
    pub(super) fn acknowledge(&mut self, sequence: ProducerSequence, pool: &mut BufferPool) -> Option<W> {
        let mut waiters = None;
        if let Some(batch) = self.sequenced_batches.iter_mut().find(|batch| batch.sequence == sequence) {
            batch.state = BatchState::Acked;
            pool.recycle(std::mem::take(&mut batch.bytes));
            waiters = batch.waiters.take();
        }
        while self.sequenced_batches.front().is_some_and(|batch| batch.state == BatchState::Acked) {
            self.sequenced_batches.pop_front();
        }
        self.consecutive_rejections = 0;
        self.sequence_error_streak = None;
        waiters
    }

    /// Removes and returns all batches in order, and ends the producer session. The next batch starts a new session. It
    /// waits for the outstanding requests to finish, so that a removed batch cannot be stored after a newer one.
    pub(super) fn drop_all(&mut self, now: Instant) -> Vec<DiscardedBatch<W>> {
        self.close_open_batch();
        self.session = None;
        self.sequence_error_streak = None;
        self.schedule_resend(now);
        let dropped_sequenced = self.sequenced_batches.drain(..).filter_map(|batch| {
            Some(DiscardedBatch {
                waiters: batch.waiters?,
                event_count: batch.event_count,
                send_attempts: batch.send_attempts,
            })
        });
        let dropped_unsequenced = self.closed_batches.drain(..).map(|batch| DiscardedBatch {
            event_count: batch.builder.event_count(),
            waiters: batch.waiters,
            send_attempts: 0,
        });
        dropped_sequenced.chain(dropped_unsequenced).collect()
    }
}

/// Returns whether an unacknowledged batch might have been stored: `No` if the batch was never sent, otherwise
/// `Unknown`.
pub(super) const fn stored_status_after_attempts(attempts: u32) -> Stored {
    if attempts == 0 { Stored::No } else { Stored::Unknown }
}
