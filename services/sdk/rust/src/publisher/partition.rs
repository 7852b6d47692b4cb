//! The send queue of one partition: an open batch, closed batches, and a window of sequenced batches. Performs no I/O.
//!
//! A batch gets its producer, epoch and sequence when it enters the window, and never changes after that. The window
//! spans at most [`MAX_IN_FLIGHT`] batches from the oldest unacknowledged one, because a server remembers only that
//! many.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchError, Codec, Event, Limits, Producer, Sequence};
use meridian_types::{ProducerEpoch, ProducerId};

use super::error::{PublishError, Stored};
use super::receipt::Waiters;
use super::spare::Spare;
use crate::client::NodeIndex;

/// The window size in batches. Matches Kafka's `max.in.flight.requests.per.connection` with idempotence.
pub(super) const WINDOW: usize = 5;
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
struct Pending<W> {
    builder: BatchBuilder,
    keyed: Keyed,
    waiters: W,
}

/// The events of a batch that were partitioned by key, stored as the alternating start and end indexes of runs.
#[derive(Debug, Default)]
pub(super) struct Keyed(Vec<u32>);

impl Keyed {
    fn add(&mut self, index: u32, by_key: bool) {
        if by_key != (self.0.len() % 2 == 1) {
            self.0.push(index);
        }
    }

    fn has_any(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn has(&self, index: u32) -> bool {
        self.0.partition_point(|begins| *begins <= index) % 2 == 1
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Waiting to be sent or resent.
    Unsent,
    /// Sent on the current connection. `was_oldest` is true if all earlier batches were acknowledged at that time.
    Sent { alone: bool },
    /// Acknowledged, while an earlier batch is not.
    Done,
    /// The partition count increased. Neither this batch nor later ones are stored, and they never will be under these
    /// sequences.
    Returned,
}

/// A batch with an assigned sequence number.
pub(super) struct Numbered<W> {
    pub(super) sequence: Sequence,
    pub(super) events: u32,
    pub(super) bytes: Bytes,
    keyed: Keyed,
    /// `None` once the batch is acknowledged.
    waiters: Option<W>,
    pub(super) state: State,
    /// The number of times the batch was sent, over all connections.
    pub(super) tries: u32,
    /// The server's permanent error. The batch fails once all earlier batches are resolved, and no later batch is sent.
    pub(super) refusal: Option<PublishError>,
}

/// A batch that is ready to be written to the connection.
pub(super) struct ToSend {
    pub(super) sequence: Sequence,
    pub(super) bytes: Bytes,
    /// True if some of the batch's events were partitioned by key.
    pub(super) by_key: bool,
}

/// A batch that is not stored, and whose events may need to be repartitioned.
pub(super) struct TakenBack<W> {
    pub(super) batch: Bytes,
    pub(super) keyed: Keyed,
    pub(super) waiters: W,
}

/// A batch whose events will not be sent again.
pub(super) struct Dropped<W> {
    pub(super) waiters: W,
    pub(super) events: u32,
    pub(super) tries: u32,
}

pub(super) struct Partition<W> {
    codec: Codec,
    batch_bytes: usize,
    event_bytes: usize,
    session: Option<Session>,
    /// The generation of the last session that this partition used.
    generation: u64,
    next: Sequence,
    pub(super) window: VecDeque<Numbered<W>>,
    closed: VecDeque<Pending<W>>,
    open: Option<Pending<W>>,
    /// Set while the stream's partitions change. No new batch is sent.
    held: bool,
    /// The number of requests awaiting a response. Until it is 0, nothing is resent or sent to another node.
    pub(super) outstanding: usize,
    /// The node that receives this partition's next batches.
    target: NodeIndex,
    /// The node that has the outstanding requests.
    at: Option<NodeIndex>,
    /// The time at which `target` began to differ from `in_flight_node`.
    moving_since: Option<Instant>,
    /// The start time and count of consecutive sequence errors that no earlier batch explains.
    doubted: Option<(Instant, u32)>,
    /// Sending resumes after this time, once all outstanding requests have a response.
    pause: Option<Instant>,
    /// Set when the stream was deleted. Nothing is sent until all outstanding requests have a response.
    leaving: bool,
    /// The number of rejections since the last acknowledgement, used for the backoff.
    pub(super) refusals: u32,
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
            next: Sequence::ZERO,
            window: VecDeque::new(),
            closed: VecDeque::new(),
            open: None,
            held: false,
            outstanding: 0,
            target: NodeIndex(0),
            at: None,
            moving_since: None,
            doubted: None,
            pause: None,
            leaving: false,
            refusals: 0,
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
        waiter: W::One,
        spare: &mut Spare,
    ) -> Result<W::Ticket, BatchError> {
        if self.would_overflow(event) {
            self.close();
        }
        let limits = Limits { event_bytes: self.event_bytes, ..Limits::DEFAULT };
        loop {
            let open = self.open.get_or_insert_with(|| Pending {
                builder: BatchBuilder::new(self.codec).with_limits(limits),
                keyed: Keyed::default(),
                waiters: W::default(),
            });
            let from = spare.from();
            if open.builder.bytes() < from && open.builder.bytes() + event.bytes() >= from {
                open.builder.move_into(spare.take());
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
    pub(super) fn has_unnumbered(&self) -> bool {
        !self.closed.is_empty() || self.open.as_ref().is_some_and(|open| !open.builder.is_empty())
    }

    /// Returns whether any batch is queued or unacknowledged.
    pub(super) fn has_work(&self) -> bool {
        !self.window.is_empty() || self.has_unnumbered()
    }

    /// Drops the session if the partition was idle for so long that the server may have forgotten it.
    pub(super) fn expire_session(&mut self, now: Instant, idle: Duration) {
        if self.window.is_empty() && now.saturating_duration_since(self.last_used) >= idle {
            self.session = None;
        }
    }

    /// Returns whether a batch is waiting only for a new session.
    pub(super) fn wants_session(&self, current: Option<&Session>) -> bool {
        self.session.is_none()
            && !self.held
            && self.window.is_empty()
            && self.has_unnumbered()
            && current.is_none_or(|session| session.generation <= self.generation)
    }

    /// Returns the index of the next batch to send. All earlier batches were sent or acknowledged, because batches are
    /// sequenced, rewound and sent in order.
    fn first_unsent(&self) -> Option<usize> {
        self.window
            .iter()
            .position(|batch| batch.state == State::Unsent || batch.refusal.is_some())
            .filter(|index| self.window[*index].refusal.is_none())
    }

    fn may_number(&self, current: Option<&Session>) -> bool {
        self.has_unnumbered()
            && !self.held
            && self.window.len() < WINDOW
            && self.window.iter().all(|batch| batch.refusal.is_none())
            && (self.session.is_some() || current.is_some_and(|session| session.generation > self.generation))
    }

    /// Returns the node that receives this partition's next batches.
    pub(super) fn target(&self) -> NodeIndex {
        self.target
    }

    /// Sets the target node. Sending to it starts once no request is outstanding at the previous node.
    pub(super) fn set_target(&mut self, now: Instant, target: NodeIndex) {
        self.target = target;
        let moves = self.at.is_some_and(|at| at != target);
        self.moving_since = if moves { self.moving_since.or(Some(now)) } else { None };
    }

    /// Returns when the partition began to wait for responses from its previous target.
    pub(super) fn moving_since(&self) -> Option<Instant> {
        self.moving_since
    }

    /// Returns whether requests are outstanding at `node`.
    pub(super) fn is_at(&self, node: NodeIndex) -> bool {
        self.at == Some(node)
    }

    /// Records a sequence error that no earlier batch explains. Returns the duration and count of such consecutive
    /// errors.
    pub(super) fn doubt(&mut self, now: Instant) -> (Duration, u32) {
        let (since, times) = self.doubted.unwrap_or((now, 0));
        self.doubted = Some((since, times + 1));
        (now.saturating_duration_since(since), times + 1)
    }

    /// Resets the run of sequence errors after a different response.
    pub(super) fn doubts_no_more(&mut self) {
        self.doubted = None;
    }

    /// Records the response to one outstanding request.
    pub(super) fn answered(&mut self) {
        self.outstanding = self.outstanding.saturating_sub(1);
        if self.outstanding == 0 {
            (self.at, self.moving_since) = (None, None);
        }
    }

    /// Returns whether [`Partition::next_to_send`] would return a batch.
    pub(super) fn is_ready(&self, now: Instant, current: Option<&Session>) -> bool {
        if self.leaving || self.at.is_some_and(|at| at != self.target) {
            return false;
        }
        if let Some(pause) = self.pause
            && (self.outstanding > 0 || now < pause)
        {
            return false;
        }
        self.first_unsent().is_some() || self.may_number(current)
    }

    /// Clears the pause if it has elapsed and no request is outstanding.
    pub(super) fn on_time(&mut self, now: Instant) {
        self.pause = self.pause.filter(|pause| self.outstanding > 0 || now < *pause);
    }

    /// Returns the end of the pause, if only the pause prevents sending.
    pub(super) fn wakes_at(&self) -> Option<Instant> {
        self.pause.filter(|_| self.outstanding == 0 && self.has_work())
    }

    /// Returns the next batch to send, retries first, or `None` if nothing can be sent now.
    ///
    /// # Errors
    /// [`BatchError`] if a codec fails, with the batch's waiters.
    pub(super) fn next_to_send(
        &mut self,
        now: Instant,
        current: Option<&Session>,
    ) -> Result<Option<ToSend>, (BatchError, Dropped<W>)> {
        if !self.is_ready(now, current) {
            return Ok(None);
        }
        self.pause = None;
        if self.first_unsent().is_none() {
            self.number_next(current)?;
        }
        let Some(index) = self.first_unsent() else { return Ok(None) };
        let alone = self.window.iter().take(index).all(|batch| batch.state == State::Done);
        let batch = &mut self.window[index];
        let by_key = batch.keyed.has_any();
        batch.state = State::Sent { alone };
        batch.tries += 1;
        self.outstanding += 1;
        self.at = Some(self.target);
        self.last_used = now;
        Ok(Some(ToSend { sequence: batch.sequence, bytes: batch.bytes.clone(), by_key }))
    }

    fn number_next(&mut self, current: Option<&Session>) -> Result<(), (BatchError, Dropped<W>)> {
        let session = match (self.session, current) {
            (Some(session), _) => session,
            (None, Some(&session)) => {
                self.begin(session);
                session
            }
            (None, None) => return Ok(()),
        };
        if self.closed.is_empty() {
            self.close();
        }
        let Some(Pending { builder, keyed, waiters }) = self.closed.pop_front() else { return Ok(()) };
        let (events, sequence) = (builder.events(), self.next);
        let producer = Producer { id: session.id, epoch: session.epoch, sequence };
        let bytes = match builder.with_producer(producer).build() {
            Ok(bytes) => bytes,
            Err(error) => return Err((error, Dropped { waiters, events, tries: 0 })),
        };
        self.next = sequence.plus(events);
        let (state, tries, refusal) = (State::Unsent, 0, None);
        let waiters = Some(waiters);
        self.window.push_back(Numbered { sequence, events, bytes, keyed, waiters, state, tries, refusal });
        Ok(())
    }

    fn begin(&mut self, session: Session) {
        self.session = Some(session);
        self.generation = session.generation;
        self.next = Sequence::ZERO;
    }

    /// Stops sending, because the stream was deleted.
    pub(super) fn leave(&mut self) {
        (self.leaving, self.held) = (true, true);
    }

    /// Returns whether the stream was deleted and the partition has not switched to a new one yet.
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Returns whether the stream was deleted and no request to it is outstanding.
    pub(super) fn has_left(&self) -> bool {
        self.leaving && self.outstanding == 0
    }

    /// Ends the session and marks unacknowledged batches as not stored. Returns `false` if one of them may be stored in
    /// the deleted stream.
    pub(super) fn return_all(&mut self) -> bool {
        self.session = None;
        let mut open =
            self.window.iter_mut().filter(|batch| !matches!(batch.state, State::Done | State::Returned));
        open.all(|batch| {
            batch.state = State::Returned;
            batch.tries == 0 && batch.refusal.is_none()
        })
    }

    /// Prepares for failover to another region. No request may be outstanding.
    ///
    /// Batches that no attempt can have stored are marked as `Returned`. So are the others if `republish` is set;
    /// otherwise they are given up and returned to the caller.
    pub(super) fn leave_region(&mut self, repeats: bool) -> Vec<Dropped<W>> {
        (self.session, self.pause, self.doubted, self.refusals) = (None, None, None, 0);
        let mut doubtful = Vec::new();
        let open = |batch: &&mut Numbered<W>| !matches!(batch.state, State::Done | State::Returned);
        for batch in self.window.iter_mut().filter(open) {
            let is_refused = batch.refusal.as_ref().is_some_and(|refusal| refusal.stored() == Stored::No);
            if repeats || is_refused || batch.tries == 0 {
                batch.state = State::Returned;
            } else if let Some(waiters) = batch.waiters.take() {
                batch.state = State::Done;
                doubtful.push(Dropped { waiters, events: batch.events, tries: batch.tries });
            }
        }
        doubtful
    }

    /// Schedules unacknowledged batches to be resent in order, after `until` and once all outstanding requests have a
    /// response.
    pub(super) fn rewind(&mut self, until: Instant) {
        self.pause = Some(self.pause.map_or(until, |pause| pause.max(until)));
    }

    /// Marks all in-flight batches as unsent, because the connection was lost or abandoned.
    pub(super) fn disconnected(&mut self) {
        self.outstanding = 0;
        (self.at, self.moving_since) = (None, None);
        for batch in &mut self.window {
            if matches!(batch.state, State::Sent { .. }) {
                batch.state = State::Unsent;
            }
        }
    }

    /// Sends no new batch until the sent ones have a response and the rest are [reclaimed](Partition::reclaim).
    pub(super) fn hold(&mut self) {
        self.held = true;
    }

    /// Returns whether no request is outstanding and every sent batch is known to be stored or not stored.
    pub(super) fn is_drained(&self) -> bool {
        self.outstanding == 0
            && self.window.iter().all(|batch| matches!(batch.state, State::Done | State::Returned))
    }

    /// Marks a batch as not stored after a partition increase. Later batches cannot be stored either, because their
    /// sequences no longer follow.
    pub(super) fn return_from(&mut self, sequence: Sequence) {
        let after = self.window.iter_mut().skip_while(|batch| batch.sequence != sequence);
        after.for_each(|batch| batch.state = State::Returned);
    }

    /// Removes and returns all unstored batches in order, and resumes sending. If any was sequenced, the session ends,
    /// so that its in-flight requests cannot be appended.
    pub(super) fn take_back(&mut self) -> Vec<TakenBack<W>> {
        self.close();
        (self.leaving, self.held) = (false, false);
        let mut all = Vec::new();
        for batch in self.window.drain(..).filter(|batch| batch.state == State::Returned) {
            self.session = None;
            let Numbered { bytes, keyed, waiters: Some(waiters), .. } = batch else { continue };
            all.push(TakenBack { batch: bytes, keyed, waiters });
        }
        for Pending { builder, keyed, waiters } in self.closed.drain(..) {
            // Skip compression, because the batch is decoded again immediately.
            match builder.with_codec(Codec::None).build() {
                Ok(batch) => all.push(TakenBack { batch, keyed, waiters }),
                Err(error) => unreachable!("a closed batch is non-empty and has no producer: {error}"),
            }
        }
        all
    }

    /// Marks a batch as permanently rejected.
    pub(super) fn refuse(&mut self, sequence: Sequence, error: PublishError) {
        if let Some(batch) = self.window.iter_mut().find(|batch| batch.sequence == sequence) {
            batch.refusal = Some(error);
        }
    }

    /// Marks a batch as acknowledged and takes its waiters.
    pub(super) fn done(&mut self, sequence: Sequence, spare: &mut Spare) -> Option<W> {
        let mut waiters = None;
        if let Some(batch) = self.window.iter_mut().find(|batch| batch.sequence == sequence) {
            batch.state = State::Done;
            spare.give(std::mem::take(&mut batch.bytes));
            waiters = batch.waiters.take();
        }
        while self.window.front().is_some_and(|batch| batch.state == State::Done) {
            self.window.pop_front();
        }
        self.refusals = 0;
        self.doubted = None;
        waiters
    }

    /// Removes and returns all batches in order, and ends the session. The next batch starts a new session and waits
    /// for outstanding requests, so that no old batch can be stored after it.
    pub(super) fn drop_all(&mut self, now: Instant) -> Vec<Dropped<W>> {
        self.close();
        self.session = None;
        self.doubted = None;
        self.rewind(now);
        let window = self.window.drain(..).filter_map(|batch| {
            Some(Dropped { waiters: batch.waiters?, events: batch.events, tries: batch.tries })
        });
        let closed = self.closed.drain(..).map(|batch| Dropped {
            events: batch.builder.events(),
            waiters: batch.waiters,
            tries: 0,
        });
        window.chain(closed).collect()
    }
}

/// Returns whether an unacknowledged batch may be stored, given how often it was sent.
pub(super) const fn stored_after(tries: u32) -> Stored {
    if tries == 0 { Stored::No } else { Stored::Unknown }
}
