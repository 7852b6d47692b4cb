//! The publisher's sans-IO core: turns events, responses, leader changes and time into requests and outcomes.
//!
//! Invariants:
//! - Once numbered, a batch's bytes and sequence never change while its stream exists.
//! - A partition's batches are sent and resent in order.
//! - An event fails only when no earlier event of its partition is pending, and all events queued for that partition
//!   before the failure fail with it.
//! - A session is used once per partition.
//! - A partition uses one node at a time. It moves once all its requests are answered, or is resent from the oldest
//!   batch.
//!
//! Failover to another region has its own rules, in `failover`.

mod elsewhere;
mod growth;
mod recreated;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_batch::{Codec, Event, Sequence};
use meridian_types::{Hlc, Lane, Offset, ProducerEpoch, ProducerId, StreamId, partition_for_key};
use meridian_wire::v1::publish_batches_response::Result as Answer;
use meridian_wire::v1::{PublishBatchesRequest, PublishBatchesResponse, PublishedBatch, StreamRef};
use meridian_wire::{ApiError, Reason};
use rand::rngs::StdRng;

use super::error::{PublishError, Stored};
use super::partition::{Dropped, Partition, Session, State, stored_after};
use super::receipt::Waiters;
use super::spare::Spare;
use super::wanted::Wanted;
use crate::backoff::{jitter, step};
use crate::client::NodeIndex;
use crate::fault::{self, Fault};
use crate::trouble::Troubles;
use elsewhere::Service;
use recreated::Recreated;

/// After this long without a response, the leaders are refreshed, since the node may have lost leadership.
pub(super) const PROBE: Duration = Duration::from_millis(300);
/// How long to wait for a former leader before resending its unanswered batches to the new one. Skipped if it was
/// already slow to respond.
const LEAVE: Duration = Duration::from_millis(500);
/// Sequence errors are retried until they have persisted for this long and this many times. With several nodes, a
/// deposed leader may reject correct sequences.
const DOUBT: (Duration, u32) = (Duration::from_secs(5), 4);

/// How long to wait for a deleted stream to be recreated.
const GONE: Duration = Duration::from_secs(5);

/// The configuration of a [`Core`].
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) stream: StreamRef,
    /// The ID of the stream that currently has the name.
    pub(crate) stream_id: StreamId,
    /// The partition count used to map keys to partitions.
    pub(crate) partitions: u32,
    pub(crate) codec: Codec,
    pub(crate) batch_bytes: usize,
    /// The stream's maximum event size when the publisher started.
    pub(crate) event_bytes: usize,
    pub(crate) progress_timeout: Duration,
    pub(crate) answer_timeout: Duration,
    pub(crate) session_idle: Duration,
    pub(crate) min_backoff: Duration,
    pub(crate) max_backoff: Duration,
}

/// The position of a stored batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) lane: Lane,
    pub(crate) first: Offset,
    pub(crate) hlc: Hlc,
    pub(crate) regions: Arc<[String]>,
    /// How many required regions had not confirmed the batch in time.
    pub(crate) missing_regions: u32,
    pub(crate) duplicate: bool,
}

/// The result of queuing an event.
#[derive(Debug)]
pub(crate) struct Pushed<T> {
    pub(crate) ticket: T,
    /// The node whose sender must be woken, because it has new work.
    pub(crate) news_for: Option<NodeIndex>,
    /// Whether the event must wait for a session or a timer, neither of which the sender handles.
    pub(crate) waits: bool,
}

/// The result of a batch, with the waiters to notify.
#[derive(Debug)]
pub(crate) struct Outcome<W> {
    pub(crate) waiters: W,
    pub(crate) result: Result<Place, PublishError>,
}

/// A request in flight on a connection.
struct Attempt {
    node: NodeIndex,
    partition: usize,
    sequence: Sequence,
    /// Whether the response is no longer awaited, because the batch goes to another node.
    left: bool,
}

/// A connection to a node.
struct Connection {
    /// Number of requests without a response.
    open: usize,
    /// When the last response arrived, or a request was sent on an idle connection.
    answered: Instant,
    /// When the connection's slowness last triggered a leader refresh.
    probed: Instant,
}

impl Connection {
    /// Returns when to refresh the leaders if no response arrives.
    fn probe_at(&self) -> Option<Instant> {
        (self.open > 0).then(|| self.answered.max(self.probed) + PROBE)
    }

    /// Whether requests have been unanswered for at least [`LEADER_PROBE_AFTER`].
    fn is_silent(&self, now: Instant) -> bool {
        self.open > 0 && now >= self.answered + PROBE
    }
}

pub(crate) struct Core<W> {
    settings: Settings,
    wanted: Wanted,
    /// Includes newly added partitions to which no key is mapped yet.
    partitions: Vec<Partition<W>>,
    /// Whether partitions were added and the earlier requests are being drained.
    grows: bool,
    spare: Spare,
    /// The partition for events without a key, until its batch is closed.
    sticky: usize,
    /// The partition at which the search for the next batch starts, so that none starves.
    scan: usize,
    session: Option<Session>,
    generation: u64,
    links: BTreeMap<NodeIndex, Connection>,
    attempts: HashMap<u64, Attempt>,
    next_request: u64,
    /// Whether the region has more than one node.
    several: bool,
    /// Whether the leaders may have changed.
    stale: bool,
    /// Whether another task has something to act on.
    news: bool,
    /// Number of events without an outcome.
    open: u64,
    /// When the last acknowledgement arrived, or an event was queued while none was pending.
    progress: Instant,
    service: Service,
    troubles: Troubles,
    /// Set after the stream was recreated, until all requests to the old one are answered.
    recreated: Option<Recreated>,
    /// Since when the stream has been missing.
    gone_since: Option<Instant>,
    failed: Option<PublishError>,
    outcomes: VecDeque<Outcome<W>>,
    rng: StdRng,
}

impl<W: Waiters> Core<W> {
    pub(crate) fn new(settings: Settings, now: Instant, rng: StdRng) -> Self {
        let partitions = (0..settings.partitions)
            .map(|_| Partition::new(settings.codec, settings.batch_bytes, settings.event_bytes, now))
            .collect();
        Self {
            spare: Spare::new(settings.batch_bytes),
            settings,
            wanted: Wanted::default(),
            partitions,
            grows: false,
            sticky: 0,
            scan: 0,
            session: None,
            generation: 0,
            links: BTreeMap::new(),
            attempts: HashMap::new(),
            next_request: 1,
            several: false,
            stale: false,
            news: false,
            open: 0,
            progress: now,
            service: Service::since(now),
            troubles: Troubles::default(),
            recreated: None,
            gone_since: None,
            failed: None,
            outcomes: VecDeque::new(),
            rng,
        }
    }

    /// Sets how many regions must store the batches sent from now on.
    pub(crate) fn wait_for(&mut self, wanted: Wanted) {
        self.wanted = wanted;
    }

    // Queuing events.

    /// Queues an event. The order of calls is the order within its partition.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        event: &Event,
        partition: Option<meridian_types::Partition>,
        waiter: W::One,
    ) -> Result<Pushed<W::Ticket>, PublishError> {
        if let Some(error) = &self.failed {
            return Err(error.for_another());
        }
        let partitions = self.partitions();
        let by_key = partition.is_none() && event.key.is_some();
        let index = match (partition, &event.key) {
            (Some(partition), _) if partition.0 >= partitions => {
                return Err(PublishError::NoSuchPartition { partition, partitions });
            }
            (Some(partition), _) => partition.0 as usize,
            (None, Some(key)) => partition_for_key(key, self.settings.partitions).0 as usize,
            (None, None) => {
                if self.partitions[self.sticky].would_overflow(event) {
                    self.close(self.sticky);
                }
                self.sticky
            }
        };
        let partition = &mut self.partitions[index];
        if !partition.has_work() {
            partition.expire_session(now, self.settings.session_idle);
        }
        // Only the first queued event wakes the sender, which then takes all of them.
        let is_news = !partition.has_unnumbered();
        let ticket = partition.push(event, by_key, waiter, &mut self.spare).map_err(PublishError::Event)?;
        let news_for = is_news.then(|| partition.target());
        let waits = is_news && !partition.is_ready(now, self.session.as_ref());
        if self.open == 0 {
            (self.progress, self.service) = (now, Service::since(now));
        }
        self.open += 1;
        Ok(Pushed { ticket, news_for, waits })
    }

    fn close(&mut self, index: usize) {
        self.partitions[index].close();
        if self.sticky == index {
            self.sticky = (index + 1) % self.partitions.len();
        }
    }

    // Producer session.

    /// Whether some batch cannot be sent without a new session.
    pub(crate) fn wants_session(&self) -> bool {
        self.failed.is_none() && self.partitions.iter().any(|p| p.wants_session(self.session.as_ref()))
    }

    pub(crate) fn on_session(&mut self, id: ProducerId, epoch: ProducerEpoch) {
        self.generation += 1;
        self.session = Some(Session { id, epoch, generation: self.generation });
    }

    // Leaders.

    /// Sets the target node of each partition, and whether the region has more than one node.
    pub(crate) fn set_targets(&mut self, now: Instant, targets: &[NodeIndex], several: bool) {
        self.several = several;
        for (partition, target) in self.partitions.iter_mut().zip(targets) {
            if partition.target() != *target {
                partition.set_target(now, *target);
                self.news = true;
            }
        }
    }

    /// Returns and clears the flag that the leaders may have changed.
    pub(crate) fn take_stale(&mut self) -> bool {
        std::mem::take(&mut self.stale)
    }

    /// Returns and clears the flag that another task must be woken.
    pub(crate) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.news)
    }

    // Outgoing requests.

    /// Returns the distinct nodes that have batches ready but no connection.
    pub(crate) fn wants_links(&self, now: Instant) -> Vec<NodeIndex> {
        if self.failed.is_some() {
            return Vec::new();
        }
        let ready = self.partitions.iter().filter(|p| p.is_ready(now, self.session.as_ref()));
        let mut nodes: Vec<NodeIndex> =
            ready.map(Partition::target).filter(|node| !self.links.contains_key(node)).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Whether [`Core::next_request`] would return a request for `node`.
    pub(crate) fn can_send(&self, now: Instant, node: NodeIndex) -> bool {
        let ready = |p: &Partition<W>| p.target() == node && p.is_ready(now, self.session.as_ref());
        self.failed.is_none() && self.links.contains_key(&node) && self.partitions.iter().any(ready)
    }

    /// Takes the next request to send to `node`.
    pub(crate) fn next_request(&mut self, now: Instant, node: NodeIndex) -> Option<PublishBatchesRequest> {
        if self.failed.is_some() {
            return None;
        }
        let link = self.links.get_mut(&node)?;
        let count = self.partitions.len();
        for step in 0..count {
            let index = (self.scan + step) % count;
            if self.partitions[index].target() != node {
                continue;
            }
            match self.partitions[index].next_to_send(now, self.session.as_ref()) {
                Ok(None) => {}
                Ok(Some(batch)) => {
                    self.scan = (index + 1) % count;
                    if index == self.sticky {
                        self.sticky = (index + 1) % count;
                    }
                    if link.open == 0 {
                        link.answered = now;
                    }
                    link.open += 1;
                    let request_id = self.next_request;
                    self.next_request += 1;
                    let sequence = batch.sequence;
                    self.attempts
                        .insert(request_id, Attempt { node, partition: index, sequence, left: false });
                    return Some(PublishBatchesRequest {
                        request_id,
                        stream: Some(self.settings.stream.clone()),
                        partition: index as u32,
                        batch: batch.bytes,
                        durability: Some(self.wanted.durability()),
                        deadline_ms: self.wanted.deadline_ms(),
                        stream_id: self.settings.stream_id.0,
                        partitions: if batch.by_key { self.settings.partitions } else { 0 },
                    });
                }
                Err((error, Dropped { waiters, events, .. })) => {
                    // The codec ran out of memory. Earlier batches are still pending, so stop the publisher.
                    self.resolve(waiters, events, Err(PublishError::Event(error.clone())));
                    self.fail_all(now, PublishError::Event(error));
                    return None;
                }
            }
        }
        None
    }

    // Connections.

    pub(crate) fn on_connected(&mut self, now: Instant, node: NodeIndex) {
        self.links.insert(node, Connection { open: 0, answered: now, probed: now });
    }

    pub(crate) fn on_disconnected(&mut self, node: NodeIndex, fault: Option<&Fault>) {
        // A node answers every request it has accepted before closing a stream for a quota.
        if let Some(Fault::Retry { reason: Some(Reason::QuotaExceeded), .. }) = fault {
            self.never_sent(node);
        }
        self.links.remove(&node);
        self.attempts.retain(|_, attempt| attempt.node != node);
        for partition in self.partitions.iter_mut().filter(|partition| partition.is_at(node)) {
            partition.disconnected();
        }
        // The node's outstanding batches may go to another node now.
        self.news = true;
        if let Some(fault) = fault {
            self.troubles.note(node, fault);
        }
    }

    /// Undoes the attempts of a connection whose requests never reached the node.
    pub(crate) fn never_sent(&mut self, node: NodeIndex) {
        for attempt in self.attempts.values_mut().filter(|attempt| attempt.node == node && !attempt.left) {
            // Ensure that no attempt is undone twice.
            attempt.left = true;
            let window = &mut self.partitions[attempt.partition].window;
            if let Some(batch) = window.iter_mut().find(|batch| batch.sequence == attempt.sequence) {
                batch.tries = batch.tries.saturating_sub(1);
            }
        }
    }

    /// Whether a node is neither a target nor awaited, so that its connection can be closed before abandoned requests
    /// delay later ones.
    pub(crate) fn is_unneeded(&self, node: NodeIndex) -> bool {
        let is_awaited = |attempt: &Attempt| attempt.node == node && !attempt.left;
        self.partitions.iter().all(|partition| partition.target() != node)
            && !self.attempts.values().any(is_awaited)
    }

    /// Records an error that is being retried.
    pub(crate) fn on_trouble(&mut self, node: NodeIndex, fault: &Fault) {
        self.troubles.note(node, fault);
    }

    /// Whether a node's requests have been unanswered for so long that it should be reconnected.
    pub(crate) fn is_silent(&self, now: Instant, node: NodeIndex) -> bool {
        self.silent_at(node).is_some_and(|at| now >= at)
    }

    /// Returns when a connection's unanswered requests time out.
    pub(crate) fn silent_at(&self, node: NodeIndex) -> Option<Instant> {
        let link = self.links.get(&node).filter(|link| link.open > 0)?;
        Some(link.answered + self.settings.answer_timeout)
    }

    pub(crate) fn on_answer(&mut self, now: Instant, response: PublishBatchesResponse) {
        // An abandoned request's response may describe a deleted stream.
        if self.attempts.get(&response.request_id).is_some_and(|attempt| !attempt.left) {
            self.on_partitions(now, growth::partitions_of(&response));
        }
        self.service.heard(now, &response);
        self.take_answer(now, response);
        self.regroup(now);
    }

    fn take_answer(&mut self, now: Instant, response: PublishBatchesResponse) {
        let Some(attempt) = self.attempts.remove(&response.request_id) else {
            return self.fail_all(
                now,
                PublishError::Protocol(format!(
                    "received a response to request {}, which was never sent",
                    response.request_id
                )),
            );
        };
        let Attempt { node, partition: index, sequence, left } = attempt;
        if let Some(link) = self.links.get_mut(&node) {
            link.answered = now;
            link.open = link.open.saturating_sub(1);
        }
        // The partition itself may no longer exist.
        if left {
            return;
        }
        let partition = &mut self.partitions[index];
        // If the batch has failed meanwhile, the response only frees its slot.
        partition.answered();
        self.news |= partition.target() != node;
        let Some(batch) = partition.window.iter_mut().find(|batch| batch.sequence == sequence) else {
            return;
        };
        let State::Sent { alone } = batch.state else { return };
        let (events, tries) = (batch.events, batch.tries);
        let error = match response.result {
            Some(Answer::Published(published)) => match place(&published, index, events) {
                Ok(place) => {
                    let waiters = partition.done(sequence, &mut self.spare);
                    self.progress = now;
                    self.troubles.clear();
                    self.gone_since = None;
                    if let Some(waiters) = waiters {
                        self.resolve(waiters, events, Ok(place));
                    }
                    return self.fail_refused(now, index);
                }
                Err(text) => return self.fail_all(now, PublishError::Protocol(text)),
            },
            Some(Answer::Error(error)) => error,
            None => {
                return self.fail_all(now, PublishError::Protocol("a response has no result".to_owned()));
            }
        };
        batch.state = State::Unsent;
        let error = match fault::of_message(&error) {
            Fault::Retry { after, reason, text } => {
                if matches!(reason, Some(Reason::NotLeader | Reason::NotReady)) {
                    (self.stale, self.news) = (true, true);
                }
                partition.doubts_no_more();
                return self.try_again(now, index, after, text);
            }
            Fault::Refused(error) if error.reason == Reason::StreamRecreated => {
                // This attempt stored nothing.
                batch.tries -= 1;
                return self.on_recreated(now, index, error);
            }
            Fault::Refused(error) if error.reason == Reason::StreamNotFound => {
                batch.tries -= 1;
                if now < *self.gone_since.get_or_insert(now) + GONE {
                    return self.try_again(now, index, error.retry_after, error.to_string());
                }
                return self.fail_open(now, &error);
            }
            // The previous batch was rejected and will be resent first. If that one starts the session, the server
            // does not know the session yet.
            Fault::Refused(error) if !alone && is_of_sequence(error.reason) => {
                return partition.rewind(now);
            }
            Fault::Refused(error)
                if self.several && is_of_sequence(error.reason) && {
                    let (time, times) = partition.doubt(now);
                    time < DOUBT.0 || times < DOUBT.1
                } =>
            {
                (self.stale, self.news) = (true, true);
                return self.try_again(now, index, error.retry_after, error.to_string());
            }
            Fault::Refused(error)
                if error.reason == Reason::PartitionsChanged && (self.grows || self.recreated.is_some()) =>
            {
                return partition.return_from(sequence);
            }
            Fault::Refused(error) => error,
            Fault::Foreign { code, message } => {
                ApiError::new(Reason::Internal, format!("{code:?}: {message}"))
            }
        };
        if error.reason == Reason::ProducerFenced {
            return self.fail_all(now, PublishError::ProducerFenced { message: error.message });
        }
        partition.refuse(sequence, refusal(index, tries, error));
        self.fail_refused(now, index);
    }

    /// Resends a partition's batches after a backoff.
    fn try_again(&mut self, now: Instant, index: usize, after: Option<Duration>, text: String) {
        let partition = &mut self.partitions[index];
        let wait = step(self.settings.min_backoff, self.settings.max_backoff, partition.refusals);
        partition.refusals = partition.refusals.saturating_add(1);
        let wait = jitter(wait, &mut self.rng).max(after.unwrap_or_default());
        partition.rewind(now + wait);
        self.troubles.refused(partition.target(), text);
    }

    /// Fails the partition's oldest pending batch and all later ones, if the server rejected it.
    fn fail_refused(&mut self, now: Instant, index: usize) {
        let oldest = self.partitions[index].window.front_mut();
        let Some(error) = oldest.and_then(|batch| batch.refusal.take()) else { return };
        let earlier = Arc::new(error.clone());
        let mut first = Some(error);
        for Dropped { waiters, events, tries } in self.partitions[index].drop_all(now) {
            let error = first.take().unwrap_or_else(|| PublishError::Abandoned {
                earlier: Arc::clone(&earlier),
                // The server accepts no sequence after a rejected one.
                stored: if earlier.stored() == Stored::No { Stored::No } else { stored_after(tries) },
            });
            self.resolve(waiters, events, Err(error));
        }
    }

    // Timers.

    /// Returns when [`Core::on_tick`] must next be called if no input arrives.
    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        if self.failed.is_some() {
            return None;
        }
        let progress = (self.open > 0).then(|| self.progress + self.settings.progress_timeout);
        let probe = self.links.values().filter_map(Connection::probe_at).min();
        let pauses = self.partitions.iter().filter_map(Partition::wakes_at).min();
        let moves = self.partitions.iter().filter_map(Partition::moving_since).min().map(|at| at + LEAVE);
        [progress, probe, pauses, moves].into_iter().flatten().min()
    }

    pub(crate) fn on_time(&mut self, now: Instant) {
        for partition in &mut self.partitions {
            partition.on_time(now);
        }
        for link in self.links.values_mut() {
            if link.probe_at().is_some_and(|at| now >= at) {
                link.probed = now;
                (self.stale, self.news) = (true, true);
            }
        }
        self.leave_behind(now);
        self.regroup(now);
        let waited = now.saturating_duration_since(self.progress);
        if self.failed.is_some() || self.open == 0 || waited < self.settings.progress_timeout {
            return;
        }
        let sent = self
            .partitions
            .iter()
            .flat_map(|partition| &partition.window)
            .filter(|batch| batch.tries > 0 && batch.state != State::Done)
            .map(|batch| u64::from(batch.events))
            .sum();
        let last = self.troubles.text().unwrap_or("no response").to_owned();
        let error = PublishError::Stalled { waited, events: self.open, sent, last, stored: Stored::Unknown };
        self.fail_all(now, error);
    }

    /// Stops waiting for former leaders that have not responded, so that their batches are resent to the new ones.
    fn leave_behind(&mut self, now: Instant) {
        let silent: Vec<NodeIndex> =
            self.links.iter().filter(|(_, link)| link.is_silent(now)).map(|(node, _)| *node).collect();
        for (index, partition) in self.partitions.iter_mut().enumerate() {
            let says_nothing = silent.iter().any(|node| partition.is_at(*node));
            if partition.moving_since().is_some_and(|since| says_nothing || now >= since + LEAVE) {
                partition.disconnected();
                let attempts = self.attempts.values_mut();
                attempts.filter(|attempt| attempt.partition == index).for_each(|attempt| attempt.left = true);
                self.news = true;
            }
        }
    }

    // Outcomes.

    /// Stops the publisher, failing all pending and future events.
    pub(crate) fn fail_all(&mut self, now: Instant, error: PublishError) {
        if self.failed.is_some() {
            return;
        }
        let earlier = Arc::new(error.clone());
        for index in 0..self.partitions.len() {
            for Dropped { waiters, events, tries } in self.partitions[index].drop_all(now) {
                let error = match error.clone() {
                    PublishError::Stalled { waited, events, sent, last, .. } => {
                        PublishError::Stalled { waited, events, sent, last, stored: stored_after(tries) }
                    }
                    error if error.stored() == Stored::No && tries > 0 => {
                        PublishError::Abandoned { earlier: Arc::clone(&earlier), stored: Stored::Unknown }
                    }
                    error => error,
                };
                self.resolve(waiters, events, Err(error));
            }
        }
        self.attempts.clear();
        self.failed = Some(error);
    }

    fn resolve(&mut self, waiters: W, events: u32, result: Result<Place, PublishError>) {
        self.open = self.open.saturating_sub(u64::from(events));
        self.outcomes.push_back(Outcome { waiters, result });
    }

    pub(crate) fn take_outcomes(&mut self) -> VecDeque<Outcome<W>> {
        std::mem::take(&mut self.outcomes)
    }

    /// Returns the number of queued events without an outcome.
    pub(crate) fn open(&self) -> u64 {
        self.open
    }

    /// Returns the error that stopped the publisher, if any.
    pub(crate) fn failed(&self) -> Option<&PublishError> {
        self.failed.as_ref()
    }

    /// Returns the transient error that is being retried, if any.
    pub(crate) fn trouble(&self) -> Option<&str> {
        self.troubles.text()
    }
}

/// Whether the rejection can be caused solely by the previous batch.
const fn is_of_sequence(reason: Reason) -> bool {
    matches!(reason, Reason::OutOfSequence | Reason::ProducerExpired)
}

/// Converts the rejection of a batch that was sent `tries` times into an error.
fn refusal(index: usize, tries: u32, error: ApiError) -> PublishError {
    let partition = meridian_types::Partition(index as u32);
    // With a single attempt, the rejection proves that the batch is not stored.
    let stored = if tries <= 1 { Stored::No } else { Stored::Unknown };
    let message = error.message.clone();
    match error.reason {
        Reason::ProducerExpired => PublishError::ProducerExpired { partition, message, stored },
        Reason::OutOfSequence => PublishError::OutOfSequence { partition, message, stored },
        Reason::Internal | Reason::Damaged => PublishError::Refused { error, stored: Stored::Unknown },
        _ => PublishError::Refused { error, stored },
    }
}

/// Validates an acknowledgement and returns the batch's position.
fn place(published: &PublishedBatch, partition: usize, events: u32) -> Result<Place, String> {
    let first = published.first.as_ref().ok_or("an acknowledgement has no position")?;
    let lane = first.lane.as_ref().ok_or("an acknowledgement has no lane")?;
    let lane = Lane::try_from(lane).map_err(|error| error.to_string())?;
    if lane.partition.0 as usize != partition {
        return Err(format!(
            "a batch for partition {partition} was acknowledged in partition {}",
            lane.partition
        ));
    }
    if published.events != events {
        return Err(format!(
            "a batch of {events} events was acknowledged with a count of {}",
            published.events
        ));
    }
    Ok(Place {
        lane,
        first: Offset(first.offset),
        hlc: Hlc(first.hlc),
        regions: first.regions.clone().into(),
        missing_regions: first.missing_regions,
        duplicate: published.duplicate,
    })
}
