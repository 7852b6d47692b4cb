//! The publisher's sans-IO core: turns events, responses, leader changes and time into requests and outcomes.
//!
//! Invariants:
//! - Once a batch has a sequence number, its bytes and that number never change while its stream exists.
//! - A partition's batches are sent and resent in order.
//! - An event fails only when no earlier event of its partition is pending. All events that were queued for that
//!   partition before the failure fail too. The exception is an event that violates the stream's contract.
//! - A producer session is used only once per partition.
//! - A partition sends to one node at a time. The partition switches nodes either after all its requests are answered,
//!   or by resending from its oldest batch.
//!
//! Failover to another region has its own rules, in `failover`. So have events with idempotency keys, in `backlog`.

mod backlog;
mod failover;
mod recreated;
mod repartition;
mod response;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_batch::{BufferPool, Codec, Event, ProducerSequence};
use meridian_types::{Hlc, Lane, Offset, ProducerEpoch, ProducerId, StreamId, partition_for_key};
use meridian_wire::Reason;
use meridian_wire::fault::CallFailure;
use meridian_wire::v1::{PublishBatchesRequest, StreamRef};
use rand::rngs::StdRng;

use super::durability::DurabilityRequirement;
use super::error::{PublishError, Stored};
use super::partition::{
    BatchState, DiscardedBatch, PartitionSendQueue, ProducerSession, stored_status_after_attempts,
};
use super::receipt::BatchWaiters;
use crate::client::NodeIndex;
use crate::node_errors::NodeErrors;
use backlog::Backlog;
use failover::RegionHealth;
use recreated::RecreatedStream;

/// After this long without a response, the leaders are refreshed, since the node may have lost leadership.
pub(super) const SLOW_RESPONSE_THRESHOLD: Duration = Duration::from_millis(300);
/// How long to wait for a former leader before resending its unanswered batches to the new leader. There is no wait if
/// the former leader was already slow to respond.
const OLD_LEADER_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The configuration of a [`PublisherCore`].
#[derive(Clone, Debug)]
pub(crate) struct PublisherSettings {
    /// Whether the publisher has other regions to fail over to.
    pub(crate) can_fail_over: bool,
    pub(crate) stream: StreamRef,
    /// The ID of the stream. It changes if the stream is deleted and recreated under the same name.
    pub(crate) stream_id: StreamId,
    /// The partition count used to map keys to partitions.
    pub(crate) partition_count: u32,
    pub(crate) codec: Codec,
    pub(crate) max_batch_bytes: usize,
    /// The stream's maximum event size when the publisher started.
    pub(crate) max_event_bytes: usize,
    pub(crate) progress_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) session_idle_timeout: Duration,
    pub(crate) min_backoff: Duration,
    pub(crate) max_backoff: Duration,
}

/// The position of a stored batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchPosition {
    pub(crate) lane: Lane,
    pub(crate) first_offset: Offset,
    pub(crate) hlc: Hlc,
    pub(crate) confirmed_regions: Arc<[String]>,
    /// How many required regions had not confirmed the batch in time.
    pub(crate) unconfirmed_region_count: u32,
    pub(crate) is_duplicate: bool,
}

/// The result of queuing an event.
#[derive(Debug)]
pub(crate) struct PushResult<T> {
    pub(crate) result_handle: T,
    /// The node whose sender must be woken, because it has new work.
    pub(crate) node_to_wake: Option<NodeIndex>,
    /// Whether the event cannot be sent yet, because it waits for a producer session or a timer.
    pub(crate) is_send_blocked: bool,
}

/// A batch's acknowledgement or error, with the callers that wait for it.
#[derive(Debug)]
pub(crate) struct ResolvedBatch<W> {
    pub(crate) waiters: W,
    pub(crate) result: Result<BatchPosition, PublishError>,
}

/// A request in flight on a connection.
struct InFlightRequest {
    node: NodeIndex,
    partition_index: usize,
    sequence: ProducerSequence,
    /// Whether this request's response is ignored, because its batch is resent to another node.
    is_abandoned: bool,
}

/// A connection to a node.
struct Connection {
    /// Number of requests without a response.
    pending_request_count: usize,
    /// When the last response arrived, or a request was sent on an idle connection.
    last_response_at: Instant,
    /// When a slow response on this connection last caused the publisher to look up the shard leaders again.
    last_leader_refresh_at: Instant,
}

impl Connection {
    /// Returns the time at which to look up the shard leaders again if this connection still has no response. `None` if
    /// no request is pending.
    fn next_leader_refresh_at(&self) -> Option<Instant> {
        (self.pending_request_count > 0)
            .then(|| self.last_response_at.max(self.last_leader_refresh_at) + SLOW_RESPONSE_THRESHOLD)
    }

    /// Whether requests have been unanswered for at least [`SLOW_RESPONSE_THRESHOLD`].
    fn is_slow(&self, now: Instant) -> bool {
        self.pending_request_count > 0 && now >= self.last_response_at + SLOW_RESPONSE_THRESHOLD
    }
}

pub(crate) struct PublisherCore<W> {
    settings: PublisherSettings,
    durability: DurabilityRequirement,
    /// The send queue of each partition, including newly added partitions to which no key is mapped yet.
    partitions: Vec<PartitionSendQueue<W>>,
    backlog: Backlog<W>,
    /// Whether the stream has gained partitions, and the publisher is waiting for the responses to earlier requests.
    is_repartitioning: bool,
    buffer_pool: BufferPool,
    /// The partition that receives events without a key. Another partition is chosen once this partition's open batch
    /// is closed.
    sticky_partition: usize,
    /// The partition at which the search for the next batch starts, so that none starves.
    next_partition_to_scan: usize,
    producer_session: Option<ProducerSession>,
    session_generation: u64,
    connections: BTreeMap<NodeIndex, Connection>,
    in_flight_requests: HashMap<u64, InFlightRequest>,
    next_request_id: u64,
    /// Whether the region has more than one node.
    has_several_nodes: bool,
    /// Whether the partition leaders may have changed and should be looked up again.
    needs_leader_refresh: bool,
    /// Whether the publisher's background tasks have new work and must be woken.
    should_wake_tasks: bool,
    /// The number of queued events that are neither acknowledged nor failed yet.
    pending_event_count: u64,
    /// The later of two times: when the last acknowledgement arrived, and when the publisher last went from idle to
    /// having a pending event.
    last_progress_at: Instant,
    region_health: RegionHealth,
    node_errors: NodeErrors,
    /// The new stream, if the publisher's stream was deleted and recreated. Stays set until every request to the
    /// deleted stream has a response.
    recreated_stream: Option<RecreatedStream>,
    /// When a node first reported that the stream does not exist.
    stream_missing_since: Option<Instant>,
    fatal_error: Option<PublishError>,
    resolved_batches: VecDeque<ResolvedBatch<W>>,
    rng: StdRng,
}

impl<W: BatchWaiters> PublisherCore<W> {
    pub(crate) fn new(settings: PublisherSettings, now: Instant, rng: StdRng) -> Self {
        let partitions = (0..settings.partition_count)
            .map(|_| {
                PartitionSendQueue::new(
                    settings.codec,
                    settings.max_batch_bytes,
                    settings.max_event_bytes,
                    now,
                )
            })
            .collect();
        Self {
            buffer_pool: BufferPool::new(settings.max_batch_bytes),
            settings,
            durability: DurabilityRequirement::default(),
            partitions,
            backlog: Backlog::default(),
            is_repartitioning: false,
            sticky_partition: 0,
            next_partition_to_scan: 0,
            producer_session: None,
            session_generation: 0,
            connections: BTreeMap::new(),
            in_flight_requests: HashMap::new(),
            next_request_id: 1,
            has_several_nodes: false,
            needs_leader_refresh: false,
            should_wake_tasks: false,
            pending_event_count: 0,
            last_progress_at: now,
            region_health: RegionHealth::healthy_at(now),
            node_errors: NodeErrors::default(),
            recreated_stream: None,
            stream_missing_since: None,
            fatal_error: None,
            resolved_batches: VecDeque::new(),
            rng,
        }
    }

    /// Sets how many regions must store the batches sent from now on.
    pub(crate) fn set_durability(&mut self, durability: DurabilityRequirement) {
        self.durability = durability;
    }

    // Queuing events.

    /// Queues an event. The order of calls is the order within its partition.
    pub(crate) fn push(
        &mut self,
        now: Instant,
        event: &Event,
        partition: Option<meridian_types::Partition>,
        waiter: W::EventEntry,
    ) -> Result<PushResult<W::ResultHandle>, PublishError> {
        self.check_accepts_events(partition)?;
        let is_partitioned_by_key = partition.is_none() && event.key.is_some();
        let partition_index = match (partition, &event.key) {
            (Some(partition), _) => partition.0 as usize,
            (None, Some(key)) => partition_for_key(key, self.settings.partition_count).0 as usize,
            (None, None) => {
                if self.partitions[self.sticky_partition].would_overflow_open_batch(event) {
                    self.close_batch(self.sticky_partition);
                }
                self.sticky_partition
            }
        };
        let partition = &mut self.partitions[partition_index];
        if !partition.has_pending_batches() {
            partition.expire_session(now, self.settings.session_idle_timeout);
        }
        // Only the first queued event wakes the sender, which then takes all queued events.
        let is_first_queued_event = !partition.has_unsequenced_batches();
        let result_handle = partition
            .push(event, is_partitioned_by_key, waiter, &mut self.buffer_pool)
            .map_err(PublishError::Event)?;
        let node_to_wake = is_first_queued_event.then(|| partition.target_node());
        let is_send_blocked =
            is_first_queued_event && !partition.has_batch_to_send(now, self.producer_session.as_ref());
        self.count_pending_event(now);
        Ok(PushResult { result_handle, node_to_wake, is_send_blocked })
    }

    fn check_accepts_events(&self, partition: Option<meridian_types::Partition>) -> Result<(), PublishError> {
        let partitions = self.partition_count();
        match (&self.fatal_error, partition) {
            (Some(error), _) => Err(error.for_event_after_stop()),
            (None, Some(partition)) if partition.0 >= partitions => {
                Err(PublishError::NoSuchPartition { partition, partitions })
            }
            (None, _) => Ok(()),
        }
    }

    fn count_pending_event(&mut self, now: Instant) {
        if self.pending_event_count == 0 {
            (self.last_progress_at, self.region_health) = (now, RegionHealth::healthy_at(now));
        }
        self.pending_event_count += 1;
    }

    fn close_batch(&mut self, index: usize) {
        self.partitions[index].close_open_batch();
        if self.sticky_partition == index {
            self.sticky_partition = (index + 1) % self.partitions.len();
        }
    }

    // Producer session.

    /// Whether some batch cannot be sent without a new session.
    pub(crate) fn needs_producer_session(&self) -> bool {
        self.fatal_error.is_none()
            && self.partitions.iter().any(|p| p.needs_session(self.producer_session.as_ref()))
    }

    pub(crate) fn on_producer_session_opened(&mut self, id: ProducerId, epoch: ProducerEpoch) {
        self.session_generation += 1;
        self.producer_session = Some(ProducerSession { id, epoch, generation: self.session_generation });
    }

    // Leaders.

    /// Sets the target node of each partition, and whether the region has more than one node.
    pub(crate) fn set_target_nodes(&mut self, now: Instant, targets: &[NodeIndex], has_several_nodes: bool) {
        self.has_several_nodes = has_several_nodes;
        for (partition, target) in self.partitions.iter_mut().zip(targets) {
            if partition.target_node() != *target {
                partition.set_target(now, *target);
                self.should_wake_tasks = true;
            }
        }
    }

    /// Returns whether the partition leaders must be looked up again, and clears that flag.
    pub(crate) fn take_leader_refresh_flag(&mut self) -> bool {
        std::mem::take(&mut self.needs_leader_refresh)
    }

    /// Returns whether the background tasks must be woken, and clears that flag.
    pub(crate) fn take_wake_tasks_flag(&mut self) -> bool {
        std::mem::take(&mut self.should_wake_tasks)
    }

    // Outgoing requests.

    /// Returns the distinct nodes that have batches ready but no connection.
    pub(crate) fn nodes_to_connect(&self, now: Instant) -> Vec<NodeIndex> {
        if self.fatal_error.is_some() {
            return Vec::new();
        }
        let ready_partitions =
            self.partitions.iter().filter(|p| p.has_batch_to_send(now, self.producer_session.as_ref()));
        let mut nodes: Vec<NodeIndex> = ready_partitions
            .map(PartitionSendQueue::target_node)
            .filter(|node| !self.connections.contains_key(node))
            .collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Whether [`PublisherCore::next_request`] would return a request for `node`.
    pub(crate) fn can_send(&self, now: Instant, node: NodeIndex) -> bool {
        let is_ready_for_node = |p: &PartitionSendQueue<W>| {
            p.target_node() == node && p.has_batch_to_send(now, self.producer_session.as_ref())
        };
        self.fatal_error.is_none()
            && self.connections.contains_key(&node)
            && self.partitions.iter().any(is_ready_for_node)
    }

    /// Takes the next request to send to `node`.
    pub(crate) fn next_request(&mut self, now: Instant, node: NodeIndex) -> Option<PublishBatchesRequest> {
        if self.fatal_error.is_some() {
            return None;
        }
        let connection = self.connections.get_mut(&node)?;
        let partition_count = self.partitions.len();
        for step in 0..partition_count {
            let partition_index = (self.next_partition_to_scan + step) % partition_count;
            if self.partitions[partition_index].target_node() != node {
                continue;
            }
            match self.partitions[partition_index].next_to_send(now, self.producer_session.as_ref()) {
                Ok(None) => {}
                Ok(Some(batch)) => {
                    self.next_partition_to_scan = (partition_index + 1) % partition_count;
                    if partition_index == self.sticky_partition {
                        self.sticky_partition = (partition_index + 1) % partition_count;
                    }
                    if connection.pending_request_count == 0 {
                        connection.last_response_at = now;
                    }
                    connection.pending_request_count += 1;
                    let request_id = self.next_request_id;
                    self.next_request_id += 1;
                    let sequence = batch.sequence;
                    self.in_flight_requests.insert(
                        request_id,
                        InFlightRequest { node, partition_index, sequence, is_abandoned: false },
                    );
                    let (ordinary_batch, batch_with_delivery_times) = if batch.has_delivery_times {
                        (Bytes::new(), batch.bytes)
                    } else {
                        (batch.bytes, Bytes::new())
                    };
                    return Some(PublishBatchesRequest {
                        request_id,
                        stream: Some(self.settings.stream.clone()),
                        partition: partition_index as u32,
                        batch: ordinary_batch,
                        batch_with_delivery_times,
                        durability: Some(self.durability.to_wire()),
                        deadline_ms: self.durability.deadline_ms(),
                        stream_id: self.settings.stream_id.0,
                        partitions: if batch.has_keyed_events { self.settings.partition_count } else { 0 },
                        abandon_term: batch.abandon_term,
                    });
                }
                Err((error, DiscardedBatch { waiters, event_count, .. })) => {
                    // The codec ran out of memory. Earlier batches are still pending, so stop the publisher.
                    self.record_outcome(waiters, event_count, Err(PublishError::Event(error.clone())));
                    self.fail_all(now, PublishError::Event(error));
                    return None;
                }
            }
        }
        None
    }

    // Connections.

    pub(crate) fn on_connected(&mut self, now: Instant, node: NodeIndex) {
        self.connections.insert(
            node,
            Connection { pending_request_count: 0, last_response_at: now, last_leader_refresh_at: now },
        );
    }

    pub(crate) fn on_disconnected(&mut self, node: NodeIndex, fault: Option<&CallFailure>) {
        // After a quota error, treat the unanswered requests as never sent. This is safe because a node answers every
        // accepted request before closing the connection.
        if let Some(CallFailure::Retryable { reason: Some(Reason::QuotaExceeded), .. }) = fault {
            self.mark_requests_never_sent(node);
        }
        self.connections.remove(&node);
        self.in_flight_requests.retain(|_, attempt| attempt.node != node);
        for partition in
            self.partitions.iter_mut().filter(|partition| partition.has_requests_in_flight_to(node))
        {
            partition.on_disconnected();
        }
        // Wake the other connections, because this node's unanswered batches may now go to another node.
        self.should_wake_tasks = true;
        if let Some(fault) = fault {
            self.on_transient_error(node, fault);
        }
    }

    /// Records that the requests in flight to `node` never reached the node, so that they do not count as attempts to
    /// send their batches.
    pub(crate) fn mark_requests_never_sent(&mut self, node: NodeIndex) {
        for attempt in self
            .in_flight_requests
            .values_mut()
            .filter(|attempt| attempt.node == node && !attempt.is_abandoned)
        {
            // Mark the request as abandoned, so that its batch's `send_attempts` is decremented only once for this
            // request.
            attempt.is_abandoned = true;
            let in_flight_batches = &mut self.partitions[attempt.partition_index].sequenced_batches;
            if let Some(batch) = in_flight_batches.iter_mut().find(|batch| batch.sequence == attempt.sequence)
            {
                batch.send_attempts = batch.send_attempts.saturating_sub(1);
            }
        }
    }

    /// Whether no partition sends to `node` or awaits a response from it. The caller should then close the connection,
    /// so that abandoned requests do not delay later ones.
    pub(crate) fn is_connection_unneeded(&self, node: NodeIndex) -> bool {
        let is_awaited = |attempt: &InFlightRequest| attempt.node == node && !attempt.is_abandoned;
        self.partitions.iter().all(|partition| partition.target_node() != node)
            && !self.in_flight_requests.values().any(is_awaited)
    }

    /// Records an error that is being retried.
    pub(crate) fn on_transient_error(&mut self, node: NodeIndex, fault: &CallFailure) {
        self.node_errors.record_failure(node, fault);
        if matches!(fault, CallFailure::Retryable { reason: Some(Reason::NotReady), .. }) {
            self.region_health.on_node_not_ready();
        }
    }

    /// Whether a node's requests have been unanswered for so long that it should be reconnected.
    pub(crate) fn is_timed_out(&self, now: Instant, node: NodeIndex) -> bool {
        self.response_deadline(node).is_some_and(|at| now >= at)
    }

    /// Returns when a connection's unanswered requests time out.
    pub(crate) fn response_deadline(&self, node: NodeIndex) -> Option<Instant> {
        let connection =
            self.connections.get(&node).filter(|connection| connection.pending_request_count > 0)?;
        Some(connection.last_response_at + self.settings.response_timeout)
    }

    // Timers.

    /// Returns when [`PublisherCore::on_tick`] must next be called if no input arrives.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        if self.fatal_error.is_some() {
            return None;
        }
        let progress_deadline =
            (self.pending_event_count > 0).then(|| self.last_progress_at + self.settings.progress_timeout);
        let probe_deadline = self.connections.values().filter_map(Connection::next_leader_refresh_at).min();
        let pause_deadline = self.partitions.iter().filter_map(PartitionSendQueue::backoff_ends_at).min();
        let old_leader_deadline = self
            .partitions
            .iter()
            .filter_map(PartitionSendQueue::target_changed_at)
            .min()
            .map(|at| at + OLD_LEADER_GRACE_PERIOD);
        [progress_deadline, probe_deadline, pause_deadline, old_leader_deadline].into_iter().flatten().min()
    }

    pub(crate) fn on_tick(&mut self, now: Instant) {
        for partition in &mut self.partitions {
            partition.clear_elapsed_backoff(now);
        }
        for connection in self.connections.values_mut() {
            if connection.next_leader_refresh_at().is_some_and(|at| now >= at) {
                connection.last_leader_refresh_at = now;
                (self.needs_leader_refresh, self.should_wake_tasks) = (true, true);
            }
        }
        self.abandon_old_leaders(now);
        self.requeue_events_if_drained(now);
        let waited = now.saturating_duration_since(self.last_progress_at);
        if self.fatal_error.is_some()
            || self.pending_event_count == 0
            || waited < self.settings.progress_timeout
        {
            return;
        }
        let sent_events = self
            .partitions
            .iter()
            .flat_map(|partition| &partition.sequenced_batches)
            .filter(|batch| batch.send_attempts > 0 && batch.state != BatchState::Acked)
            .map(|batch| u64::from(batch.event_count))
            .sum::<u64>()
            + self.backlog.possibly_stored_count() as u64;
        let last_error = self.node_errors.most_informative_message().unwrap_or("no response").to_owned();
        let error = PublishError::Stalled {
            waited,
            events: self.pending_event_count,
            sent: sent_events,
            last: last_error,
            stored: Stored::Unknown,
        };
        self.fail_all(now, error);
    }

    /// Stops waiting for former leaders that have not responded, so that their batches are resent to the new ones.
    fn abandon_old_leaders(&mut self, now: Instant) {
        let slow_nodes: Vec<NodeIndex> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.is_slow(now))
            .map(|(node, _)| *node)
            .collect();
        for (index, partition) in self.partitions.iter_mut().enumerate() {
            let is_on_slow_node = slow_nodes.iter().any(|node| partition.has_requests_in_flight_to(*node));
            if partition
                .target_changed_at()
                .is_some_and(|since| is_on_slow_node || now >= since + OLD_LEADER_GRACE_PERIOD)
            {
                partition.on_disconnected();
                let requests = self.in_flight_requests.values_mut();
                requests
                    .filter(|attempt| attempt.partition_index == index)
                    .for_each(|attempt| attempt.is_abandoned = true);
                self.should_wake_tasks = true;
            }
        }
    }

    // Outcomes.

    /// Stops the publisher, failing all pending and future events.
    pub(crate) fn fail_all(&mut self, now: Instant, error: PublishError) {
        if self.fatal_error.is_some() {
            return;
        }
        let earlier = Arc::new(error.clone());
        let mut discarded: Vec<_> =
            self.partitions.iter_mut().flat_map(|partition| partition.drop_all(now)).collect();
        discarded.extend(self.backlog.discard(false));
        for DiscardedBatch { waiters, event_count, send_attempts } in discarded {
            let error = match error.clone() {
                PublishError::Stalled { waited, events: event_count, sent, last, .. } => {
                    PublishError::Stalled {
                        waited,
                        events: event_count,
                        sent,
                        last,
                        stored: stored_status_after_attempts(send_attempts),
                    }
                }
                error if error.stored() == Stored::No && send_attempts > 0 => {
                    PublishError::Abandoned { earlier: Arc::clone(&earlier), stored: Stored::Unknown }
                }
                error => error,
            };
            self.record_outcome(waiters, event_count, Err(error));
        }
        self.in_flight_requests.clear();
        self.fatal_error = Some(error);
    }

    fn record_outcome(&mut self, waiters: W, events: u32, result: Result<BatchPosition, PublishError>) {
        self.pending_event_count = self.pending_event_count.saturating_sub(u64::from(events));
        self.resolved_batches.push_back(ResolvedBatch { waiters, result });
    }

    pub(crate) fn take_outcomes(&mut self) -> VecDeque<ResolvedBatch<W>> {
        std::mem::take(&mut self.resolved_batches)
    }

    /// Returns the number of queued events that are neither acknowledged nor failed yet.
    pub(crate) fn pending_event_count(&self) -> u64 {
        self.pending_event_count
    }

    /// Returns the waiters of the events that [`PublisherCore::pending_event_count`] counts.
    pub(crate) fn pending_waiters(&self) -> impl Iterator<Item = &W> {
        self.partitions.iter().flat_map(PartitionSendQueue::pending_waiters).chain(self.backlog.waiters())
    }

    /// Returns the error that stopped the publisher, if any.
    pub(crate) fn fatal_error(&self) -> Option<&PublishError> {
        self.fatal_error.as_ref()
    }

    /// Returns the transient error that is being retried, if any.
    pub(crate) fn last_error(&self) -> Option<&str> {
        self.node_errors.most_informative_message()
    }
}
