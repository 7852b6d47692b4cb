//! The send queue of one partition: an open batch, closed batches, and a window of sequenced batches. Performs no I/O.
//!
//! A batch gets its producer, epoch and sequence when it enters the window, and never changes after that. The window
//! spans at most [`MAX_IN_FLIGHT_BATCHES`] batches from the oldest unacknowledged one, because a server remembers only
//! that many.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchError, Codec, Event, Limits, Producer, Sequence};
use meridian_types::{ProducerEpoch, ProducerId};

use super::buffer_pool::BufferPool;
use super::error::{PublishError, Stored};
use super::receipt::Waiters;
use crate::client::NodeIndex;

/// The maximum number of batches in flight per partition. Matches Kafka's `max.in.flight.requests.per.connection` with
/// idempotence.
pub(super) const MAX_IN_FLIGHT: usize = 5;
/// An upper bound on the bytes of a record's varints, used to decide whether an event fits in a batch.
const RECORD_OVERHEAD: usize = 40;

/// A producer session issued by the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Session {
    pub(super) id: ProducerId,
    pub(super) epoch: ProducerEpoch,
    /// Numbers this publisher's sessions from 1. A partition uses each session at most once, because its sequences
    /// start at 0.
    pub(super) generation: u64,
}

/// A batch that has no sequence number yet.
struct PendingBatch<W> {
    builder: BatchBuilder,
    keyed: KeyedRuns,
    waiters: W,
}

/// The events of a batch that were partitioned by key, stored as the alternating start and end indexes of runs.
#[derive(Debug, Default)]
pub(super) struct KeyedRuns(Vec<u32>);

impl KeyedRuns {
    fn add(&mut self, index: u32, by_key: bool) {
        if by_key != (self.0.len() % 2 == 1) {
            self.0.push(index);
        }
    }

    fn has_any(&self) -> bool {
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
    /// Sent on the current connection. `was_oldest` is true if all earlier batches were acknowledged at that time.
    Sent { was_oldest: bool },
    /// Acknowledged, but still queued behind an unacknowledged batch.
    Acked,
    /// Neither this batch nor later ones are stored, and they never will be under these sequences, for example after a
    /// partition increase.
    Returned,
}

/// A batch with an assigned sequence number.
pub(super) struct SequencedBatch<W> {
    pub(super) sequence: Sequence,
    pub(super) events: u32,
    pub(super) bytes: Bytes,
    keyed: KeyedRuns,
    /// The callers that wait for the batch's events, or `None` once the batch is acknowledged.
    waiters: Option<W>,
    pub(super) state: BatchState,
    /// The number of times the batch was sent, over all connections.
    pub(super) attempts: u32,
    /// The server's permanent error. The batch fails once all earlier batches are resolved, and no later batch is sent.
    pub(super) rejection: Option<PublishError>,
}

/// A batch that is ready to be written to the connection.
pub(super) struct OutgoingBatch {
    pub(super) sequence: Sequence,
    pub(super) bytes: Bytes,
    /// True if some of the batch's events were partitioned by key.
    pub(super) by_key: bool,
}

/// A batch that is not stored, and whose events may need to be repartitioned.
pub(super) struct ReclaimedBatch<W> {
    pub(super) batch: Bytes,
    pub(super) keyed: KeyedRuns,
    pub(super) waiters: W,
}

/// A batch whose events will not be sent again.
pub(super) struct DroppedBatch<W> {
    pub(super) waiters: W,
    pub(super) events: u32,
    pub(super) attempts: u32,
}

pub(super) struct Partition<W> {
    codec: Codec,
    batch_bytes: usize,
    event_bytes: usize,
    session: Option<Session>,
    /// The generation of the last session that this partition used.
    generation: u64,
    next_sequence: Sequence,
    pub(super) window: VecDeque<SequencedBatch<W>>,
    closed: VecDeque<PendingBatch<W>>,
    open: Option<PendingBatch<W>>,
    /// Set while the stream's partitions change. No new batch is sent.
    is_draining: bool,
    /// The number of requests awaiting a response. Until it is 0, nothing is resent or sent to another node.
    pub(super) outstanding: usize,
    /// The node that receives this partition's next batches.
    target: NodeIndex,
    /// The node that has the outstanding requests.
    in_flight_node: Option<NodeIndex>,
    /// When `target_node` began to differ from `in_flight_node`.
    moving_since: Option<Instant>,
    /// The start time and count of consecutive sequence errors that no earlier batch explains.
    sequence_errors: Option<(Instant, u32)>,
    /// Sending resumes after this time, once all outstanding requests have a response.
    paused_until: Option<Instant>,
    /// Set when the stream was deleted. Nothing is sent until all outstanding requests have a response.
    is_stream_gone: bool,
    /// The number of rejections since the last acknowledgement, used for the backoff.
    pub(super) rejections: u32,
    last_used: Instant,
}

impl<W: Waiters> Partition<W> {
    pub(super) fn new(codec: Codec, batch_bytes: usize, event_bytes: usize, now: Instant) -> Self {
        Self {
            codec,
            batch_bytes,
            event_bytes,
            session: None,
            generation: 0,
            next_sequence: Sequence::ZERO,
            window: VecDeque::new(),
            closed: VecDeque::new(),
            open: None,
            is_draining: false,
            outstanding: 0,
            target: NodeIndex(0),
            in_flight_node: None,
            moving_since: None,
            sequence_errors: None,
            paused_until: None,
            is_stream_gone: false,
            rejections: 0,
            last_used: now,
        }
    }

    /// Returns whether `event` would exceed the size limit of the open batch.
    pub(super) fn would_overflow(&self, event: &Event) -> bool {
        let overhead = RECORD_OVERHEAD + 10 * event.headers.len();
        self.open.as_ref().is_some_and(|open| {
            !open.builder.is_empty() && open.builder.bytes() + event.bytes() + overhead > self.batch_bytes
        })
    }

    /// Appends an event to the open batch, starting a new batch if it does not fit.
    pub(super) fn push(
        &mut self,
        event: &Event,
        by_key: bool,
        waiter: W::Entry,
        pool: &mut BufferPool,
    ) -> Result<W::Ticket, BatchError> {
        if self.would_overflow(event) {
            self.close();
        }
        let limits = Limits { event_bytes: self.event_bytes, ..Limits::DEFAULT };
        loop {
            let open = self.open.get_or_insert_with(|| PendingBatch {
                builder: BatchBuilder::new(self.codec).with_limits(limits),
                keyed: KeyedRuns::default(),
                waiters: W::default(),
            });
            let threshold = pool.threshold();
            if open.builder.bytes() < threshold && open.builder.bytes() + event.bytes() >= threshold {
                open.builder.move_into(pool.take());
            }
            match open.builder.push(event) {
                Ok(()) => {
                    open.keyed.add(open.builder.events() - 1, by_key);
                    return Ok(open.waiters.add(waiter));
                }
                Err(error) if error.is_full() && !open.builder.is_empty() => self.close(),
                Err(error) => return Err(error),
            }
        }
    }

    /// Closes the open batch, unless it is empty.
    pub(super) fn close(&mut self) {
        self.closed.extend(self.open.take_if(|open| !open.builder.is_empty()));
    }

    /// Returns whether any batch still needs a sequence number.
    pub(super) fn has_unsequenced(&self) -> bool {
        !self.closed.is_empty() || self.open.as_ref().is_some_and(|open| !open.builder.is_empty())
    }

    /// Returns whether any batch is queued or unacknowledged.
    pub(super) fn has_work(&self) -> bool {
        !self.window.is_empty() || self.has_unsequenced()
    }

    /// Drops the session if the partition was idle for so long that the server may have forgotten it.
    pub(super) fn expire_session(&mut self, now: Instant, idle: Duration) {
        if self.window.is_empty() && now.saturating_duration_since(self.last_used) >= idle {
            self.session = None;
        }
    }

    /// Returns whether queued batches cannot be sent until a new producer session starts.
    pub(super) fn needs_session(&self, current: Option<&Session>) -> bool {
        self.session.is_none()
            && !self.is_draining
            && self.window.is_empty()
            && self.has_unsequenced()
            && current.is_none_or(|session| session.generation <= self.generation)
    }

    /// Returns the index of the next batch to send. All earlier batches were sent or acknowledged, because batches are
    /// sequenced, rewound and sent in order.
    fn first_unsent(&self) -> Option<usize> {
        self.window
            .iter()
            .position(|batch| batch.state == BatchState::Unsent || batch.rejection.is_some())
            .filter(|index| self.window[*index].rejection.is_none())
    }

    fn can_sequence_next(&self, current: Option<&Session>) -> bool {
        self.has_unsequenced()
            && !self.is_draining
            && self.window.len() < MAX_IN_FLIGHT
            && self.window.iter().all(|batch| batch.rejection.is_none())
            && (self.session.is_some() || current.is_some_and(|session| session.generation > self.generation))
    }

    /// Returns the node that receives this partition's next batches.
    pub(super) fn target(&self) -> NodeIndex {
        self.target
    }

    /// Sets the target node. Sending to it starts once no request is outstanding at the previous node.
    pub(super) fn set_target(&mut self, now: Instant, target: NodeIndex) {
        self.target = target;
        let is_moving = self.in_flight_node.is_some_and(|at| at != target);
        self.moving_since = if is_moving { self.moving_since.or(Some(now)) } else { None };
    }

    /// Returns when the partition began to wait for responses from its previous target.
    pub(super) fn moving_since(&self) -> Option<Instant> {
        self.moving_since
    }

    /// Returns whether requests are outstanding at `node`.
    pub(super) fn has_in_flight_at(&self, node: NodeIndex) -> bool {
        self.in_flight_node == Some(node)
    }

    /// Records a sequence error that no earlier batch explains. Returns the duration and count of such consecutive
    /// errors.
    pub(super) fn record_sequence_error(&mut self, now: Instant) -> (Duration, u32) {
        let (since, count) = self.sequence_errors.unwrap_or((now, 0));
        self.sequence_errors = Some((since, count + 1));
        (now.saturating_duration_since(since), count + 1)
    }

    /// Resets the count of consecutive sequence errors.
    pub(super) fn clear_sequence_errors(&mut self) {
        self.sequence_errors = None;
    }

    /// Records the response to one outstanding request.
    pub(super) fn on_response(&mut self) {
        self.outstanding = self.outstanding.saturating_sub(1);
        if self.outstanding == 0 {
            (self.in_flight_node, self.moving_since) = (None, None);
        }
    }

    /// Returns whether [`Partition::next_to_send`] would return a batch.
    pub(super) fn is_ready(&self, now: Instant, current: Option<&Session>) -> bool {
        if self.is_stream_gone || self.in_flight_node.is_some_and(|at| at != self.target) {
            return false;
        }
        if let Some(pause) = self.paused_until
            && (self.outstanding > 0 || now < pause)
        {
            return false;
        }
        self.first_unsent().is_some() || self.can_sequence_next(current)
    }

    /// Ends the retry backoff if it has elapsed and no request is outstanding.
    pub(super) fn on_time(&mut self, now: Instant) {
        self.paused_until = self.paused_until.filter(|pause| self.outstanding > 0 || now < *pause);
    }

    /// Returns when the retry backoff ends, if nothing else prevents sending.
    pub(super) fn wakes_at(&self) -> Option<Instant> {
        self.paused_until.filter(|_| self.outstanding == 0 && self.has_work())
    }

    /// Returns the next batch to send, retries first, or `None` if nothing can be sent now.
    ///
    /// # Errors
    /// [`BatchError`] if a codec fails, with the batch's waiters.
    pub(super) fn next_to_send(
        &mut self,
        now: Instant,
        current: Option<&Session>,
    ) -> Result<Option<OutgoingBatch>, (BatchError, DroppedBatch<W>)> {
        if !self.is_ready(now, current) {
            return Ok(None);
        }
        self.paused_until = None;
        if self.first_unsent().is_none() {
            self.sequence_next(current)?;
        }
        let Some(index) = self.first_unsent() else { return Ok(None) };
        let was_oldest = self.window.iter().take(index).all(|batch| batch.state == BatchState::Acked);
        let batch = &mut self.window[index];
        let by_key = batch.keyed.has_any();
        batch.state = BatchState::Sent { was_oldest };
        batch.attempts += 1;
        self.outstanding += 1;
        self.in_flight_node = Some(self.target);
        self.last_used = now;
        Ok(Some(OutgoingBatch { sequence: batch.sequence, bytes: batch.bytes.clone(), by_key }))
    }

    fn sequence_next(&mut self, current: Option<&Session>) -> Result<(), (BatchError, DroppedBatch<W>)> {
        let session = match (self.session, current) {
            (Some(session), _) => session,
            (None, Some(&session)) => {
                self.start_session(session);
                session
            }
            (None, None) => return Ok(()),
        };
        if self.closed.is_empty() {
            self.close();
        }
        let Some(PendingBatch { builder, keyed, waiters }) = self.closed.pop_front() else { return Ok(()) };
        let (events, sequence) = (builder.events(), self.next_sequence);
        let producer = Producer { id: session.id, epoch: session.epoch, sequence };
        let bytes = match builder.with_producer(producer).build() {
            Ok(bytes) => bytes,
            Err(error) => return Err((error, DroppedBatch { waiters, events, attempts: 0 })),
        };
        self.next_sequence = sequence.plus(events);
        let (state, attempts, rejection) = (BatchState::Unsent, 0, None);
        let waiters = Some(waiters);
        self.window.push_back(SequencedBatch {
            sequence,
            events,
            bytes,
            keyed,
            waiters,
            state,
            attempts,
            rejection,
        });
        Ok(())
    }

    fn start_session(&mut self, session: Session) {
        self.session = Some(session);
        self.generation = session.generation;
        self.next_sequence = Sequence::ZERO;
    }

    /// Stops sending, because the stream was deleted.
    pub(super) fn mark_stream_gone(&mut self) {
        (self.is_stream_gone, self.is_draining) = (true, true);
    }

    /// Returns whether the stream was deleted and the partition has not switched to a new one yet.
    pub(super) fn is_stream_gone(&self) -> bool {
        self.is_stream_gone
    }

    /// Returns whether the stream was deleted and no request to it is outstanding.
    pub(super) fn is_old_stream_drained(&self) -> bool {
        self.is_stream_gone && self.outstanding == 0
    }

    /// Ends the session and marks unacknowledged batches as not stored. Returns `false` if one of them may be stored in
    /// the deleted stream.
    pub(super) fn return_all(&mut self) -> bool {
        self.session = None;
        let mut unresolved = self
            .window
            .iter_mut()
            .filter(|batch| !matches!(batch.state, BatchState::Acked | BatchState::Returned));
        unresolved.all(|batch| {
            batch.state = BatchState::Returned;
            batch.attempts == 0 && batch.rejection.is_none()
        })
    }

    /// Prepares for failover to another region. No request may be outstanding.
    ///
    /// Batches that no attempt can have stored are marked as `NotStored`. So are the others if `republish` is set;
    /// otherwise they are given up and returned to the caller.
    pub(super) fn leave_region(&mut self, republish: bool) -> Vec<DroppedBatch<W>> {
        (self.session, self.paused_until, self.sequence_errors, self.rejections) = (None, None, None, 0);
        let mut in_doubt = Vec::new();
        let is_unresolved =
            |batch: &&mut SequencedBatch<W>| !matches!(batch.state, BatchState::Acked | BatchState::Returned);
        for batch in self.window.iter_mut().filter(is_unresolved) {
            let is_rejected =
                batch.rejection.as_ref().is_some_and(|rejection| rejection.stored() == Stored::No);
            if republish || is_rejected || batch.attempts == 0 {
                batch.state = BatchState::Returned;
            } else if let Some(waiters) = batch.waiters.take() {
                batch.state = BatchState::Acked;
                in_doubt.push(DroppedBatch { waiters, events: batch.events, attempts: batch.attempts });
            }
        }
        in_doubt
    }

    /// Schedules unacknowledged batches to be resent in order, after `until` and once all outstanding requests have a
    /// response.
    pub(super) fn rewind(&mut self, until: Instant) {
        self.paused_until = Some(self.paused_until.map_or(until, |pause| pause.max(until)));
    }

    /// Marks all in-flight batches as unsent, because the connection was lost or abandoned.
    pub(super) fn on_disconnected(&mut self) {
        self.outstanding = 0;
        (self.in_flight_node, self.moving_since) = (None, None);
        for batch in &mut self.window {
            if matches!(batch.state, BatchState::Sent { .. }) {
                batch.state = BatchState::Unsent;
            }
        }
    }

    /// Sends no new batch until the sent ones have a response and the rest are [reclaimed](Partition::reclaim).
    pub(super) fn start_draining(&mut self) {
        self.is_draining = true;
    }

    /// Returns whether no request is outstanding and every sent batch is known to be stored or not stored.
    pub(super) fn is_drained(&self) -> bool {
        self.outstanding == 0
            && self.window.iter().all(|batch| matches!(batch.state, BatchState::Acked | BatchState::Returned))
    }

    /// Marks a batch as not stored after a partition increase. Later batches cannot be stored either, because their
    /// sequences no longer follow.
    pub(super) fn return_from(&mut self, sequence: Sequence) {
        let after = self.window.iter_mut().skip_while(|batch| batch.sequence != sequence);
        after.for_each(|batch| batch.state = BatchState::Returned);
    }

    /// Removes and returns all unstored batches in order, and resumes sending. If any was sequenced, the session ends,
    /// so that its in-flight requests cannot be appended.
    pub(super) fn reclaim(&mut self) -> Vec<ReclaimedBatch<W>> {
        self.close();
        (self.is_stream_gone, self.is_draining) = (false, false);
        let mut reclaimed = Vec::new();
        for batch in self.window.drain(..).filter(|batch| batch.state == BatchState::Returned) {
            self.session = None;
            let SequencedBatch { bytes, keyed, waiters: Some(waiters), .. } = batch else { continue };
            reclaimed.push(ReclaimedBatch { batch: bytes, keyed, waiters });
        }
        for PendingBatch { builder, keyed, waiters } in self.closed.drain(..) {
            // Skip compression, because the batch is decoded again immediately.
            match builder.with_codec(Codec::None).build() {
                Ok(batch) => reclaimed.push(ReclaimedBatch { batch, keyed, waiters }),
                Err(error) => unreachable!("a closed batch is non-empty and has no producer: {error}"),
            }
        }
        reclaimed
    }

    /// Marks a batch as permanently rejected.
    pub(super) fn reject(&mut self, sequence: Sequence, error: PublishError) {
        if let Some(batch) = self.window.iter_mut().find(|batch| batch.sequence == sequence) {
            batch.rejection = Some(error);
        }
    }

    /// Marks a batch as acknowledged and takes its waiters.
    pub(super) fn acknowledge(&mut self, sequence: Sequence, pool: &mut BufferPool) -> Option<W> {
        let mut waiters = None;
        if let Some(batch) = self.window.iter_mut().find(|batch| batch.sequence == sequence) {
            batch.state = BatchState::Acked;
            pool.recycle(std::mem::take(&mut batch.bytes));
            waiters = batch.waiters.take();
        }
        while self.window.front().is_some_and(|batch| batch.state == BatchState::Acked) {
            self.window.pop_front();
        }
        self.rejections = 0;
        self.sequence_errors = None;
        waiters
    }

    /// Removes and returns all batches in order, and ends the session. The next batch starts a new session and waits
    /// for outstanding requests, so that no old batch can be stored after it.
    pub(super) fn drop_all(&mut self, now: Instant) -> Vec<DroppedBatch<W>> {
        self.close();
        self.session = None;
        self.sequence_errors = None;
        self.rewind(now);
        let window = self.window.drain(..).filter_map(|batch| {
            Some(DroppedBatch { waiters: batch.waiters?, events: batch.events, attempts: batch.attempts })
        });
        let closed = self.closed.drain(..).map(|batch| DroppedBatch {
            events: batch.builder.events(),
            waiters: batch.waiters,
            attempts: 0,
        });
        window.chain(closed).collect()
    }
}

/// Returns whether an unacknowledged batch may be stored, given how often it was sent.
pub(super) const fn stored_after_attempts(attempts: u32) -> Stored {
    if attempts == 0 { Stored::No } else { Stored::Unknown }
}
