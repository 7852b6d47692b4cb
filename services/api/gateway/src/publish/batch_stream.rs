//! Implements PublishBatches: a stream of batches from one client, each acknowledged when it is committed.
//!
//! Order is preserved within a shard. A batch whose shard has no leader waits in its own task. Later batches of that
//! shard queue behind it, while batches of other shards proceed.
//!
//! Requests that have already arrived are handled in a [`RequestBurst`], and share the checks that are common to them.
//!
//! While a client is over its quota, the node stops reading its batches. If the pause would be long, the node ends the
//! stream, because rejecting one batch and accepting the next would break their order.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_reads::context::NodeContext;
use meridian_shard::{KeyPartitioning, ShardHandle};
use meridian_types::{Partition, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use crate::gateway::Gateway;
use crate::gateway::quota_table::limit::{PUBLISH_RATE_LIMIT_KINDS, QuotaLimitKind};
use crate::publish::abandon::reject_if_abandoned;
use crate::publish::batch::{
    AckPolicy, BatchMemoryPermits, BatchSource, EnqueueError, QueuedBatch, ValidatedBatch,
    deadline_from_timeout, publish_error_to_api, queue_full_error,
};
use crate::publish::pending_responses::{BatchReplyCallback, PendingResponse, ResponseDeadlines};
use crate::publish::route::HomeRoute;
use crate::quorum::{NoQuorumAction, no_quorum_error_for};
use crate::quotas::accounting::meter_publish;
use crate::quotas::throttle::MAX_THROTTLE_WAIT;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::request_messages::RequestStream;
use meridian_transport::response_stream::ResponseStream;

/// Maximum bytes of batches that one `PublishBatches` call may have waiting for a shard leader. Without this limit, a
/// leaderless shard could use up the node's publish memory and block other publishers.
const MAX_BYTES_AWAITING_LEADER: u32 = 1024 * 1024;

/// Maximum bytes in a request besides its batch: names, numbers and the gRPC frame.
const MAX_REQUEST_OVERHEAD_BYTES: u64 = 4096;

/// Maximum duration of a [`RequestBurst`].
const MAX_REQUEST_BURST_DURATION: Duration = Duration::from_millis(1);

type ResponsePermit = mpsc::OwnedPermit<v1::PublishBatchesResponse>;

/// The result of [`RequestStream::message`].
type NextRequestResult = Result<Option<(v1::PublishBatchesRequest, BytePermit)>, Status>;

/// Reads batches until the client closes its side or the node stops, and responds to each by its deadline.
pub(crate) async fn serve_batch_stream(
    gateway: Gateway,
    requests: RequestStream<v1::PublishBatchesRequest>,
    responses: ResponseStream<v1::PublishBatchesResponse>,
    policy: OutagePolicy,
) {
    let (gateway, mut deadlines) = (Arc::new(gateway), ResponseDeadlines::default());
    read_publish_requests(&gateway, requests, responses, &mut deadlines, &policy).await;
    // Drop this task's handle to the gateway before waiting for the deadlines, so that only pending responses keep the
    // gateway alive.
    drop(gateway);
    deadlines.drain().await;
}

async fn read_publish_requests(
    gateway: &Arc<Gateway>,
    mut requests: RequestStream<v1::PublishBatchesRequest>,
    responses: ResponseStream<v1::PublishBatchesResponse>,
    deadlines: &mut ResponseDeadlines<PendingResponse>,
    policy: &OutagePolicy,
) {
    let mut burst = RequestBurst::default();
    let mut queues = LeaderWaitQueues::default();
    let (mut cached_stream, mut throttled_tenant) = (None, None);
    let parked_budget = Arc::new(Semaphore::new(MAX_BYTES_AWAITING_LEADER as usize));
    let drain_started = gateway.wait_until_draining();
    let reconnect_needed = gateway.wait_until_reconnect_needed();
    tokio::pin!(drain_started, reconnect_needed);
    let final_error = 'taking: loop {
        let (permit, message) = match burst.next_request(&mut requests, &responses).await {
            Some(request) => request,
            None => {
                // Reserve space for the response before reading the batch. If a client stops reading responses, the
                // node then stops reading its batches and spends no memory on them.
                let permit = tokio::select! {
                    // Poll the deadlines first, so that a client that sends continuously cannot starve them.
                    biased;
                    () = deadlines.expire_next() => continue,
                    () = &mut drain_started => break gateway.not_ready_error(),
                    error = &mut reconnect_needed => {
                        gateway.record_rejection(&error);
                        break error;
                    }
                    slot = reserve_response_slot(gateway, &responses) => match slot {
                        ResponseReservation::Reserved(permit) => permit,
                        ResponseReservation::ResponseStreamClosed => return,
                        ResponseReservation::SlowReader => {
                            let timeout = gateway.config().slow_reader_timeout;
                            return responses.end_as_slow_reader(timeout, gateway.metrics());
                        }
                    },
                };
                let message = loop {
                    tokio::select! {
                        biased;
                        () = deadlines.expire_next() => {}
                        () = &mut drain_started => break 'taking gateway.not_ready_error(),
                        error = &mut reconnect_needed => {
                            gateway.record_rejection(&error);
                            break 'taking error;
                        }
                        message = requests.message() => break message,
                    }
                };
                burst.restart();
                (permit, message)
            }
        };
        let (request, message_permit) = match message {
            Ok(Some(message)) => message,
            Ok(None) => return,
            // Send the responses to the queued batches first, then end the stream with this status.
            Err(status) => return responses.end_with_status(status),
        };
        let mut pending_response = PendingResponse::new(Arc::clone(gateway), permit, request.request_id);
        let abandon_term = request.abandon_term;
        let checked_batch = validate_batch_request(
            gateway,
            request,
            message_permit,
            &mut cached_stream,
            throttled_tenant,
            &mut pending_response.partition_count,
        );
        let checked_batch = deadlines.expire_while_awaiting(checked_batch).await;
        throttled_tenant = cached_stream
            .as_ref()
            .and_then(|cached_stream| throttle_next_batch(gateway, &requests, cached_stream.row.tenant));
        let is_in_domain = cached_stream.as_ref().is_some_and(|cached_stream| cached_stream.is_in_domain);
        pending_response.home_term = cached_stream.as_ref().and_then(|cached_stream| cached_stream.home_term);
        let enqueue_result = match checked_batch {
            Err(error) if error.reason == Reason::QuotaExceeded => {
                gateway.record_rejection(&error);
                break error;
            }
            Err(error) => Err(EnqueueError::Rejected(error)),
            Ok(batch) if !policy.admit(gateway, &batch, is_in_domain) => {
                let error = no_quorum_error_for(gateway, batch.publish_request.stream);
                if policy.action == NoQuorumAction::EndCall {
                    gateway.record_rejection(&error);
                    break error;
                }
                Err(EnqueueError::Rejected(error))
            }
            Ok(batch) if abandon_term > 0 => {
                tokio::spawn(abandon_and_respond(pending_response, batch, abandon_term));
                continue;
            }
            Ok(batch) if queues.has_waiters(queue_key(&batch)) => {
                Err(EnqueueError::NoLeader(Box::new(batch)))
            }
            Ok(batch) => match burst.local_leader(gateway, &batch) {
                Ok(Some(leader)) => {
                    enqueue_at_local_leader(leader, batch, pending_response, deadlines).await;
                    continue;
                }
                Ok(None) => deadlines.expire_while_awaiting(gateway.try_enqueue_batch(batch)).await,
                Err(error) => Err(EnqueueError::Rejected(error)),
            },
        };
        match enqueue_result {
            Ok(enqueued) => drop(tokio::spawn(finish_publish_and_respond(pending_response, Ok(enqueued)))),
            Err(EnqueueError::Rejected(error)) => pending_response.send(Err(error)),
            Err(EnqueueError::NoLeader(batch)) => {
                // Limit the bytes of batches that are waiting for their shard's leader. At the limit, reading pauses
                // until a waiting batch is queued or rejected.
                let parked_permit = parked_budget
                    .clone()
                    .acquire_many_owned(batch.size_bytes().min(MAX_BYTES_AWAITING_LEADER));
                let parked_permit = deadlines.expire_while_awaiting(parked_permit).await;
                let ticket = queues.push(queue_key(&batch));
                tokio::spawn(async move {
                    let ticket = ticket.wait_for_turn().await;
                    let enqueued = pending_response.gateway.enqueue_batch(*batch).await;
                    drop((ticket, parked_permit));
                    finish_publish_and_respond(pending_response, enqueued).await;
                });
            }
        }
    };
    responses.end_with_error(final_error);
}

/// Makes a call's client leave a node that has no quorum, or is cut off from a failover domain. Clones share state.
#[derive(Clone)]
pub(crate) struct OutagePolicy {
    action: NoQuorumAction,
    opened_without_quorum: bool,
    /// The ID of the last stream in a failover domain for which the call admitted a batch, or 0.
    domain_stream: Arc<AtomicU64>,
}

impl OutagePolicy {
    pub(crate) fn new(action: NoQuorumAction, opened_without_quorum: bool) -> Self {
        Self { action, opened_without_quorum, domain_stream: Arc::default() }
    }

    /// Whether the call's admitted batches may have to wait until their deadlines.
    pub(crate) fn is_stalled(&self, node: &NodeContext) -> bool {
        node.region().has_lost_quorum()
            || node.is_cut_off(StreamId(self.domain_stream.load(Ordering::Relaxed)))
    }

    /// Returns `false` if the batch must be rejected.
    fn admit(&self, gateway: &Gateway, batch: &ValidatedBatch, is_in_domain: bool) -> bool {
        if is_in_domain {
            if gateway.is_cut_off(batch.publish_request.stream) {
                return false;
            }
            self.domain_stream.store(batch.publish_request.stream.0, Ordering::Relaxed);
        }
        !(self.opened_without_quorum && lacks_quorum(gateway, batch))
    }
}

/// Whether a batch needs a quorum that this region has lost. A batch that is forwarded to its home needs none here.
fn lacks_quorum(gateway: &Gateway, batch: &ValidatedBatch) -> bool {
    !matches!(batch.route(gateway), HomeRoute::Remote(_)) && gateway.region().has_lost_quorum_for(batch.shard)
}

/// A run of requests that are handled without waiting for the client.
///
/// Deadlines, shutdown and loss of access are checked between bursts, and each shard's leader and disk space are looked
/// up once per burst. A cached leader that has just been deposed rejects the batch itself.
#[derive(Default)]
struct RequestBurst {
    /// `None` between bursts.
    ends_at: Option<Instant>,
    local_leaders: Vec<ShardHandle>,
}

impl RequestBurst {
    fn restart(&mut self) {
        self.ends_at = Some(Instant::now() + MAX_REQUEST_BURST_DURATION);
    }

    /// Returns the next request and a slot for its response, if both are available now. Otherwise ends the burst.
    async fn next_request(
        &mut self,
        requests: &mut RequestStream<v1::PublishBatchesRequest>,
        responses: &ResponseStream<v1::PublishBatchesResponse>,
    ) -> Option<(ResponsePermit, NextRequestResult)> {
        if self.is_active_at(Instant::now())
            && let Ok(permit) = responses.sender.clone().try_reserve_owned()
        {
            let message = pin!(requests.message());
            if let Poll::Ready(message) = futures::poll!(message) {
                return Some((permit, message));
            }
        }
        // Drop the shard handles. Otherwise an idle client would prevent their shards from stopping.
        *self = Self::default();
        None
    }

    fn is_active_at(&self, now: Instant) -> bool {
        self.ends_at.is_some_and(|ends_at| now < ends_at)
    }

    /// Like [`Gateway::local_leader`], but reuses a leader that was found earlier in the burst.
    fn local_leader(
        &mut self,
        gateway: &Gateway,
        batch: &ValidatedBatch,
    ) -> Result<Option<&ShardHandle>, ApiError> {
        if batch.route(gateway) != HomeRoute::Local {
            return Ok(None);
        }
        // Forget the cached leaders if the burst has ended, for example while the batch waited for its quota or for the
        // catalog.
        if !self.is_active_at(batch.started_at) {
            self.local_leaders.clear();
        }
        if let Some(index) = self.local_leaders.iter().position(|leader| leader.id == batch.shard) {
            return Ok(self.local_leaders.get(index));
        }
        let Some(leader) = gateway.local_leader(batch.shard)? else { return Ok(None) };
        self.local_leaders.push(leader);
        Ok(self.local_leaders.last())
    }
}

/// Delays reading the next batch from `requests` until the tenant's publish quotas allow it. Returns the tenant, or
/// `None` if no publish quota applies.
fn throttle_next_batch(
    gateway: &Gateway,
    requests: &RequestStream<v1::PublishBatchesRequest>,
    tenant: TenantId,
) -> Option<TenantId> {
    let quotas = gateway.caller_quotas(tenant);
    quotas.limit(QuotaLimitKind::IngressRate).or_else(|| quotas.limit(QuotaLimitKind::RequestRate))?;
    let gateway = gateway.clone();
    requests.delay_next_message(Box::pin(async move {
        gateway.wait_for_quota(tenant, PUBLISH_RATE_LIMIT_KINDS, MAX_THROTTLE_WAIT).await
    }));
    Some(tenant)
}

/// Throttles a batch that was read before its tenant was known. While the batch waits, its memory is charged to the
/// budget for throttled batches instead of the node's request budget.
async fn throttle_received_batch(
    gateway: &Gateway,
    tenant: TenantId,
    message: BytePermit,
) -> Result<BytePermit, ApiError> {
    let quotas = gateway.caller_quotas(tenant);
    gateway.check_quotas(&quotas, PUBLISH_RATE_LIMIT_KINDS, MAX_THROTTLE_WAIT)?;
    if quotas.throttle_time(PUBLISH_RATE_LIMIT_KINDS).is_zero() {
        return Ok(message);
    }
    let Some(throttle_permit) = gateway.quota_table().throttled_publish_budget().try_acquire(message.bytes())
    else {
        return quotas.check_rate_limits(PUBLISH_RATE_LIMIT_KINDS, Duration::ZERO).map(|()| message);
    };
    drop(message);
    Box::pin(gateway.wait_for_quota(tenant, PUBLISH_RATE_LIMIT_KINDS, MAX_THROTTLE_WAIT))
        .await
        .map(|()| throttle_permit)
}

/// Queues a batch at a shard leader on this node. The leader's task sends the response.
async fn enqueue_at_local_leader(
    leader: &ShardHandle,
    batch: ValidatedBatch,
    pending: PendingResponse,
    deadlines: &mut ResponseDeadlines<PendingResponse>,
) {
    let sent_batch = batch.to_sent_batch_info(&pending.gateway);
    let ValidatedBatch { publish_request, deadline, memory, .. } = batch;
    let mut slot = pin!(leader.reserve_queue_slot());
    // Create timers only if the shard's queue is full.
    let slot = match futures::poll!(&mut slot) {
        Poll::Ready(slot) => Ok(slot),
        Poll::Pending => deadlines.expire_while_awaiting(tokio::time::timeout_at(deadline, slot)).await,
    };
    match slot {
        Ok(Ok(slot)) => {
            let pending_usage = meter_publish(&pending.gateway, &publish_request, true);
            let response = deadlines.insert(pending, deadline);
            slot.publish(
                publish_request,
                Box::new(BatchReplyCallback::new(response, sent_batch, pending_usage, memory, deadline)),
            );
        }
        Ok(Err(error)) => pending.send(Err(publish_error_to_api(error))),
        Err(_) => pending.send(Err(queue_full_error())),
    }
}

/// The last stream that was looked up, and the catalog state that its row came from.
struct CachedStream {
    stream_ref: v1::StreamRef,
    /// The catalog state that `row` came from. The reference is weak so that an idle client does not keep an old
    /// catalog in memory.
    catalog: Weak<Catalog>,
    row: Arc<StreamRow>,
    home_term: Option<(StreamId, u16)>,
    is_in_domain: bool,
}

/// Validates a batch, and writes its stream's partition count to `partitions`. `throttled_tenant` is the tenant whose
/// quotas the batch has already waited for.
async fn validate_batch_request(
    gateway: &Gateway,
    request: v1::PublishBatchesRequest,
    mut message: BytePermit,
    cached_stream: &mut Option<CachedStream>,
    throttled_tenant: Option<TenantId>,
    partitions: &mut u32,
) -> Result<ValidatedBatch, ApiError> {
    // The lookup is repeated whenever the catalog changes: while the connection is open, a stream can be deleted or
    // gain partitions, and a publisher can lose its permissions.
    let state = gateway.catalog().state();
    let is_cache_valid = |cached_stream: &&CachedStream| {
        request.stream.as_ref() == Some(&cached_stream.stream_ref)
            && (request.stream_id == 0 || request.stream_id == cached_stream.row.id.0)
            && std::ptr::eq(cached_stream.catalog.as_ptr(), Arc::as_ptr(&state))
    };
    let has_partition = |row: &Arc<StreamRow>| {
        request.partition < row.settings.partitions && request.partitions <= row.settings.partitions
    };
    let row = match cached_stream
        .as_ref()
        .filter(is_cache_valid)
        .map(|cached_stream| cached_stream.row.clone())
        .filter(has_partition)
    {
        Some(row) => row,
        // The rare steps are boxed to keep this future small, because it is moved for every batch.
        None => {
            let (stream_ref, stream_id) = (request.stream.as_ref(), request.stream_id);
            let (_, mut row) = Box::pin(gateway.resolve_stream_with_id(stream_ref, stream_id)).await?;
            if !has_partition(&row) {
                // Look up the stream again in an up-to-date catalog, because the client may have learnt of new
                // partitions before this node did.
                (_, row) = Box::pin(gateway.lookup_stream_after_leader_sync(stream_ref, stream_id)).await?;
            }
            gateway.check_stores_stream(&row)?;
            *cached_stream = request.stream.map(|stream_ref| CachedStream {
                stream_ref,
                catalog: Arc::downgrade(&state),
                row: row.clone(),
                home_term: gateway.catalog().state().homes().get(row.id).map(|home| (row.id, home.term)),
                is_in_domain: gateway.catalog().state().domain_of(row.id).is_some(),
            });
            row
        }
    };
    if throttled_tenant != Some(row.tenant) {
        message = throttle_received_batch(gateway, row.tenant, message).await?;
    }
    *partitions = row.settings.partitions;
    // A count of 0 is always outdated, so a request to abandon a batch never stores it.
    let assumed_partitions = if request.abandon_term > 0 { 0 } else { request.partitions };
    let partitioning = (request.partitions > 0 || request.abandon_term > 0).then(|| KeyPartitioning {
        current_partitions: *partitions,
        ..KeyPartitioning::new(assumed_partitions)
    });
    if partitioning.is_some() {
        let increases = gateway.partition_increases();
        Box::pin(increases.wait_until_propagated(&row, gateway.catalog(), gateway.region())).await;
    }
    let min_regions = gateway.required_regions(request.durability.as_ref(), &row)?;
    let ack_policy = AckPolicy { min_regions, deadline: deadline_from_timeout(request.deadline_ms) };
    let partition = Partition(request.partition);
    let batch = match (request.batch, request.batch_with_delivery_times) {
        (batch, unset) | (unset, batch) if unset.is_empty() => {
            copy_batch_to_free_message(batch, message.bytes())
        }
        _ => {
            let message = "a publish request must not set both `batch` and `batch_with_delivery_times`";
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
    };
    let batch_memory = BatchMemoryPermits::new(message, BytePermit::default());
    gateway
        .admit_and_validate_batch(
            &row,
            partition,
            batch,
            ack_policy,
            batch_memory,
            BatchSource::MeridianClient(partitioning),
        )
        .await
}

/// Copies a batch that is a small part of its request message. Batches stay cached for readers long after the message's
/// memory reservation ends, and an uncopied batch would keep the whole message in memory.
fn copy_batch_to_free_message(batch: Bytes, message_bytes: u64) -> Bytes {
    let fills_message = message_bytes <= batch.len() as u64 + MAX_REQUEST_OVERHEAD_BYTES;
    if fills_message { batch } else { Bytes::copy_from_slice(&batch) }
}

/// Abandons a batch. If it is too late for that, asks the shard whether the batch has arrived in the meantime.
async fn abandon_and_respond(mut pending: PendingResponse, batch: ValidatedBatch, term: u32) {
    if batch.publish_request.producer.is_none() {
        // Such a batch cannot be abandoned, so naming a term again would make its client resend it forever.
        pending.home_term = None;
    }
    let result = reject_if_abandoned(&pending.gateway, &batch, term).await;
    if let Err(error) = result {
        pending.home_term = None;
        return pending.send(Err(error));
    }
    let enqueued = pending.gateway.enqueue_batch(batch).await;
    finish_publish_and_respond(pending, enqueued).await;
}

async fn finish_publish_and_respond(pending: PendingResponse, enqueued: Result<QueuedBatch, ApiError>) {
    let result = match enqueued {
        Ok(enqueued) => pending.gateway.finish_publish(enqueued).await,
        Err(error) => Err(error),
    };
    pending.send(result);
}

/// Not the shard, because a move can change that while batches wait.
type QueueKey = (StreamId, Partition);

fn queue_key(batch: &ValidatedBatch) -> QueueKey {
    (batch.publish_request.stream, batch.publish_request.partition)
}

/// For each partition, the queue of batches that are waiting for the partition's leader.
#[derive(Default)]
struct LeaderWaitQueues(HashMap<QueueKey, oneshot::Receiver<()>>);

/// A batch's place in the queue of batches that wait for a partition's leader. Dropping the place lets the next batch
/// proceed.
struct PlaceInLeaderQueue {
    predecessor: Option<oneshot::Receiver<()>>,
    _successor: oneshot::Sender<()>,
}

impl LeaderWaitQueues {
    /// Returns whether any batch is waiting in the queue of `partition`, and removes that queue if it is empty.
    fn has_waiters(&mut self, partition: QueueKey) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let last_ticket_state = self.0.get_mut(&partition).map(oneshot::Receiver::try_recv);
        let has_waiters = matches!(last_ticket_state, Some(Err(oneshot::error::TryRecvError::Empty)));
        if !has_waiters {
            self.0.remove(&partition);
        }
        has_waiters
    }

    /// Joins the end of a partition's queue, and returns the new place in the queue.
    fn push(&mut self, partition: QueueKey) -> PlaceInLeaderQueue {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|_, last| last.try_recv() == Err(oneshot::error::TryRecvError::Empty));
        }
        let (successor, released) = oneshot::channel();
        PlaceInLeaderQueue { predecessor: self.0.insert(partition, released), _successor: successor }
    }
}

impl PlaceInLeaderQueue {
    /// Waits until this place is at the front of its queue.
    async fn wait_for_turn(mut self) -> Self {
        if let Some(predecessor) = self.predecessor.take() {
            // The preceding batch signals by dropping its sender, so the receive error is expected.
            let _ = predecessor.await;
        }
        self
    }
}

enum ResponseReservation {
    Reserved(ResponsePermit),
    ResponseStreamClosed,
    SlowReader,
}

/// Reserves a slot in the response stream. Returns `SlowReader` if every slot holds a response and the client reads
/// none of them within `slow_reader_timeout`.
async fn reserve_response_slot(
    gateway: &Arc<Gateway>,
    responses: &ResponseStream<v1::PublishBatchesResponse>,
) -> ResponseReservation {
    loop {
        let slot = responses.sender.clone().reserve_owned();
        match tokio::time::timeout(gateway.config().slow_reader_timeout, slot).await {
            Ok(Ok(permit)) => return ResponseReservation::Reserved(permit),
            Ok(Err(_)) => return ResponseReservation::ResponseStreamClosed,
            // Keep waiting while batches are in flight. Uncommitted batches also occupy response slots, so a lack of
            // slots does not prove that the client reads slowly.
            Err(_) if Arc::strong_count(gateway) > 1 => {}
            Err(_) => return ResponseReservation::SlowReader,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(no: u32) -> QueueKey {
        (StreamId(1), Partition(no))
    }

    #[test]
    fn small_batch_is_copied_out_of_large_message() {
        let message = Bytes::from(vec![7; 1 << 20]);
        let (small, large) = (message.slice(..100), message.slice(100..));
        let shares_buffer = |batch: &Bytes| {
            copy_batch_to_free_message(batch.clone(), message.len() as u64).as_ptr() == batch.as_ptr()
        };
        assert!(!shares_buffer(&small) && shares_buffer(&large));
        assert_eq!(copy_batch_to_free_message(small.clone(), message.len() as u64), small);
    }

    #[tokio::test]
    async fn tickets_are_fifo_and_independent_per_partition() {
        let mut queues = LeaderWaitQueues::default();
        assert!(!queues.has_waiters(partition(1)));
        let first_ticket = queues.push(partition(1)).wait_for_turn().await;
        let second_ticket = queues.push(partition(1));
        let third_ticket = queues.push(partition(1));
        assert!(queues.has_waiters(partition(1)) && !queues.has_waiters(partition(2)));
        let (finished_tx, mut order) = mpsc::unbounded_channel();
        let spawn_waiter = |ticket: PlaceInLeaderQueue, number: u32| {
            let finished_tx = finished_tx.clone();
            tokio::spawn(async move {
                let ticket = ticket.wait_for_turn().await;
                finished_tx.send(number).expect("somebody looks");
                drop(ticket);
            })
        };
        // Tickets get their turn in the order in which they were issued, not in the order in which they start waiting.
        let third_ticket = spawn_waiter(third_ticket, 3);
        tokio::task::yield_now().await;
        let second_ticket = spawn_waiter(second_ticket, 2);
        tokio::task::yield_now().await;
        assert!(order.try_recv().is_err(), "the first has its turn");
        drop(first_ticket);
        second_ticket.await.expect("it ends");
        third_ticket.await.expect("it ends");
        assert_eq!((order.recv().await, order.recv().await), (Some(2), Some(3)));
        assert!(!queues.has_waiters(partition(1)), "all had their turn");
    }
}
