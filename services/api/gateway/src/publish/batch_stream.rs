//! Implements PublishBatches: a stream of batches from one client, each acknowledged when it is committed.
//!
//! Order is preserved within a shard. A batch whose shard has no leader is parked in its own task, with later batches
//! of that shard behind it, while those of other shards proceed.
//!
//! A client that is over its quota is not read from. If that would last long, the stream ends, because rejecting one
//! batch and accepting the next would break their order.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_shard::{Choice, ShardHandle};
use meridian_types::{Partition, ShardId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::gateway::Gateway;
use crate::gateway::quota_table::limit::{Limit, PUBLISHING};
use crate::publish::batch::{
    Awaited, BatchMemory, CheckedBatch, NotQueued, QueuedBatch, Sender, deadline, publish_error, queue_full,
};
use crate::publish::pending_answers::{BatchReply, Deadlines, PendingAnswer};
use crate::quotas::counting::count_handed;
use crate::quotas::holding::HELD_AT_MOST;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::request_messages::RequestStream;
use meridian_transport::response_stream::ResponseStream;

/// Limit on a stream's batches that are waiting for a leader. They count against the node's publish budget, so a
/// leaderless shard must not block other publishers.
const BESIDE_BYTES: u32 = 1024 * 1024;

/// Maximum bytes in a request besides its batch: names, numbers and the gRPC frame.
const BESIDE_A_BATCH: u64 = 4096;

/// Reads batches until the client closes its side or the node stops, and responds to each by its deadline.
pub(crate) async fn take_batches(
    gateway: Gateway,
    requests: RequestStream<v1::PublishBatchesRequest>,
    responses: ResponseStream<v1::PublishBatchesResponse>,
) {
    let mut deadlines = Deadlines::default();
    take(&gateway, requests, responses, &mut deadlines).await;
    // Pending responses keep the gateway alive, but waiting for their deadlines must not.
    drop(gateway);
    deadlines.run_out().await;
}

async fn take(
    gateway: &Gateway,
    mut requests: RequestStream<v1::PublishBatchesRequest>,
    responses: ResponseStream<v1::PublishBatchesResponse>,
    deadlines: &mut Deadlines<PendingAnswer>,
) {
    let under_way = Arc::new(());
    let mut turns = Turns::default();
    let (mut known, mut held_for) = (None, None);
    let beside = Arc::new(Semaphore::new(BESIDE_BYTES as usize));
    let draining = gateway.until_draining();
    let refused = gateway.until_moved();
    tokio::pin!(draining, refused);
    let end = 'taking: loop {
        // Reserve the response slot before reading the batch, so that a client that does not read its responses is not
        // read from and holds no memory.
        let permit = tokio::select! {
            // Deadlines first, or a client that sends without a pause would starve them.
            biased;
            () = deadlines.passed() => continue,
            () = &mut draining => break gateway.not_ready(),
            error = &mut refused => {
                gateway.refused(&error);
                break error;
            }
            place = place_for_answer(gateway, &responses, &under_way) => match place {
                Place::Free(permit) => permit,
                Place::Gone => return,
                Place::Slow => return responses.cut_off(gateway.config().slow_reader, gateway.metrics()),
            },
        };
        let message = loop {
            tokio::select! {
                biased;
                () = deadlines.passed() => {}
                () = &mut draining => break 'taking gateway.not_ready(),
                error = &mut refused => {
                    gateway.refused(&error);
                    break 'taking error;
                }
                message = requests.message() => break message,
            }
        };
        let (request, held) = match message {
            Ok(Some(message)) => message,
            Ok(None) => return,
            // The stream ends with this status after the responses to the queued batches.
            Err(status) => return responses.end_with(status),
        };
        let mut pending = PendingAnswer::new(gateway.clone(), permit, request.request_id, under_way.clone());
        let checked = check(gateway, request, held, &mut known, held_for, &mut pending.partitions);
        let checked = deadlines.beside(checked).await;
        held_for = known.as_ref().and_then(|known| hold_next(gateway, &requests, known.row.tenant));
        let queued = match checked {
            Err(error) if error.reason == Reason::QuotaExceeded => {
                gateway.refused(&error);
                break error;
            }
            Err(error) => Err(NotQueued::Refused(error)),
            Ok(batch) if turns.is_awaited(batch.shard) => Err(NotQueued::NoLeader(Box::new(batch))),
            Ok(batch) => match gateway.leader_here(batch.shard) {
                Ok(Some(leader)) => {
                    queue_here(&leader, batch, pending, deadlines).await;
                    continue;
                }
                Ok(None) => deadlines.beside(gateway.queue_now(batch)).await,
                Err(error) => Err(NotQueued::Refused(error)),
            },
        };
        match queued {
            Ok(begun) => drop(tokio::spawn(finish(pending, Ok(begun)))),
            Err(NotQueued::Refused(error)) => pending.send(Err(error)),
            Err(NotQueued::NoLeader(batch)) => {
                // If the budget is exhausted, reading pauses until a parked batch is queued or rejected.
                let room = beside.clone().acquire_many_owned(batch.bytes().min(BESIDE_BYTES));
                let room = deadlines.beside(room).await;
                let turn = turns.next(batch.shard);
                tokio::spawn(async move {
                    let turn = turn.come().await;
                    let begun = pending.gateway.queue_in_time(*batch).await;
                    drop((turn, room));
                    finish(pending, begun).await;
                });
            }
        }
    };
    responses.end(end);
}

/// Makes the next batch wait for a tenant's quotas before it is read. Returns the tenant, or `None` if no publish quota
/// applies.
fn hold_next(
    gateway: &Gateway,
    requests: &RequestStream<v1::PublishBatchesRequest>,
    tenant: TenantId,
) -> Option<TenantId> {
    let payer = gateway.payer(tenant);
    payer.limit(Limit::Ingress).or_else(|| payer.limit(Limit::Requests))?;
    let gateway = gateway.clone();
    requests.hold_next(Box::pin(async move { gateway.until_turn(tenant, PUBLISHING, HELD_AT_MOST).await }));
    Some(tenant)
}

/// Throttles a batch that was read before its tenant was known. While it waits, its bytes are returned to the node's
/// request budget.
async fn hold_read(gateway: &Gateway, tenant: TenantId, message: BytePermit) -> Result<BytePermit, ApiError> {
    let payer = gateway.payer(tenant);
    gateway.check_quotas(&payer, PUBLISHING, HELD_AT_MOST)?;
    if payer.wait(PUBLISHING).is_zero() {
        return Ok(message);
    }
    let Some(aside) = gateway.quota_table().held_back().take(message.bytes()) else {
        return payer.check(PUBLISHING, Duration::ZERO).map(|()| message);
    };
    drop(message);
    Box::pin(gateway.until_turn(tenant, PUBLISHING, HELD_AT_MOST)).await.map(|()| aside)
}

/// Queues a batch at a leader on this node, whose task then sends the response.
async fn queue_here(
    leader: &ShardHandle,
    batch: CheckedBatch,
    pending: PendingAnswer,
    deadlines: &mut Deadlines<PendingAnswer>,
) {
    let sent = batch.sent(&pending.gateway);
    let CheckedBatch { publish, deadline, held, .. } = batch;
    let place = tokio::time::timeout_at(deadline, leader.queue_place());
    match deadlines.beside(place).await {
        Ok(Ok(place)) => {
            let handed = count_handed(&pending.gateway, &publish, true);
            let debt = deadlines.wait(pending, deadline);
            place.publish(publish, Box::new(BatchReply::new(debt, sent, handed, held)));
        }
        Ok(Err(error)) => pending.send(Err(publish_error(error))),
        Err(_) => pending.send(Err(queue_full())),
    }
}

/// The last stream that was looked up, and the catalog state that it came from.
struct Known {
    named: v1::StreamRef,
    /// Weak, so that an idle client does not keep an old catalog in memory.
    state: Weak<Catalog>,
    row: Arc<StreamRow>,
}

/// Validates a batch, and writes its stream's partition count to `partitions`. `throttled_for` is the tenant whose
/// quotas it has already waited for.
async fn check(
    gateway: &Gateway,
    request: v1::PublishBatchesRequest,
    mut message: BytePermit,
    known: &mut Option<Known>,
    held_for: Option<TenantId>,
    partitions: &mut u32,
) -> Result<CheckedBatch, ApiError> {
    // The lookup is repeated whenever the catalog changes: while the connection is open, a stream can be deleted or
    // gain partitions, and a publisher can lose its permissions.
    let state = gateway.catalog().state();
    let is_same = |known: &&Known| {
        request.stream.as_ref() == Some(&known.named)
            && (request.stream_id == 0 || request.stream_id == known.row.id.0)
            && std::ptr::eq(known.state.as_ptr(), Arc::as_ptr(&state))
    };
    let has_it = |row: &Arc<StreamRow>| {
        request.partition < row.settings.partitions && request.partitions <= row.settings.partitions
    };
    let row = match known.as_ref().filter(is_same).map(|known| known.row.clone()).filter(has_it) {
        Some(row) => row,
        None => {
            let (_, mut row) = gateway.stream_meant(request.stream.as_ref(), request.stream_id).await?;
            if !has_it(&row) {
                // The client may have learnt of new partitions before this node.
                (_, row) = gateway.newest_stream(request.stream.as_ref(), request.stream_id).await?;
            }
            *known =
                request.stream.map(|named| Known { named, state: Arc::downgrade(&state), row: row.clone() });
            row
        }
    };
    if held_for != Some(row.tenant) {
        message = hold_read(gateway, row.tenant, message).await?;
    }
    *partitions = row.settings.partitions;
    let choice =
        (request.partitions > 0).then(|| Choice { of: *partitions, ..Choice::among(request.partitions) });
    if choice.is_some() {
        gateway.grown_streams().until_all_know(&row, gateway.catalog(), gateway.region()).await;
    }
    let regions = gateway.regions_wanted(request.durability.as_ref(), &row)?;
    let awaited = Awaited { regions, deadline: deadline(request.deadline_ms) };
    let partition = Partition(request.partition);
    let batch = unpinned(request.batch, message.bytes());
    let room = BatchMemory::new(message, BytePermit::default());
    gateway.check_publish(&row, partition, batch, awaited, room, Sender::Client(choice))
}

/// Copies a batch that is a small part of its message. Batches stay cached for readers long after the message's permit
/// is released, and would keep the whole message alive.
fn unpinned(batch: Bytes, message_bytes: u64) -> Bytes {
    let is_most = message_bytes <= batch.len() as u64 + BESIDE_A_BATCH;
    if is_most { batch } else { Bytes::copy_from_slice(&batch) }
}

async fn finish(pending: PendingAnswer, begun: Result<QueuedBatch, ApiError>) {
    let result = match begun {
        Ok(begun) => pending.gateway.finish_publish(begun).await,
        Err(error) => Err(error),
    };
    pending.send(result);
}

/// The queues of batches that wait for their shards' leaders, by shard.
#[derive(Default)]
struct Turns(HashMap<ShardId, oneshot::Receiver<()>>);

/// A position in a shard's queue. Dropping it releases the next ticket.
struct Turn {
    before: Option<oneshot::Receiver<()>>,
    _after: oneshot::Sender<()>,
}

impl Turns {
    /// Returns whether any batch is waiting for a shard.
    fn is_awaited(&mut self, shard: ShardId) -> bool {
        let last = self.0.get_mut(&shard).map(oneshot::Receiver::try_recv);
        let waits = matches!(last, Some(Err(oneshot::error::TryRecvError::Empty)));
        if !waits {
            self.0.remove(&shard);
        }
        waits
    }

    /// Returns a ticket at the end of a shard's queue.
    fn next(&mut self, shard: ShardId) -> Turn {
        let (after, ended) = oneshot::channel();
        Turn { before: self.0.insert(shard, ended), _after: after }
    }
}

impl Turn {
    /// Waits until this ticket is at the front of its queue.
    async fn come(mut self) -> Self {
        if let Some(before) = self.before.take() {
            // The channel closes; nothing is ever sent.
            let _ = before.await;
        }
        self
    }
}

enum Place {
    Free(mpsc::OwnedPermit<v1::PublishBatchesResponse>),
    Gone,
    Slow,
}

/// Reserves a slot in the response stream. Returns `SlowReader` if all slots hold responses that the client does not
/// read.
async fn place_for_answer(
    gateway: &Gateway,
    responses: &ResponseStream<v1::PublishBatchesResponse>,
    under_way: &Arc<()>,
) -> Place {
    loop {
        let place = responses.answers.clone().reserve_owned();
        match tokio::time::timeout(gateway.config().slow_reader, place).await {
            Ok(Ok(permit)) => return Place::Free(permit),
            Ok(Err(_)) => return Place::Gone,
            // Uncommitted batches occupy slots too, in which case the client is not the slow party.
            Err(_) if Arc::strong_count(under_way) > 1 => {}
            Err(_) => return Place::Slow,
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::ShardNo;

    use super::*;

    fn shard(no: u16) -> ShardId {
        ShardId { no: ShardNo(no), ..ShardId::default() }
    }

    #[test]
    fn a_batch_does_not_keep_a_message_that_is_much_larger() {
        let message = Bytes::from(vec![7; 1 << 20]);
        let (small, large) = (message.slice(..100), message.slice(100..));
        let kept = |batch: &Bytes| unpinned(batch.clone(), message.len() as u64).as_ptr() == batch.as_ptr();
        assert!(!kept(&small) && kept(&large));
        assert_eq!(unpinned(small.clone(), message.len() as u64), small);
    }

    #[tokio::test]
    async fn turns_of_a_shard_come_in_order_and_hold_up_no_other() {
        let mut turns = Turns::default();
        assert!(!turns.is_awaited(shard(1)));
        let first = turns.next(shard(1)).come().await;
        let second = turns.next(shard(1));
        let third = turns.next(shard(1));
        assert!(turns.is_awaited(shard(1)) && !turns.is_awaited(shard(2)));
        let (ended, mut order) = mpsc::unbounded_channel();
        let waits = |turn: Turn, number: u32| {
            let ended = ended.clone();
            tokio::spawn(async move {
                let turn = turn.come().await;
                ended.send(number).expect("somebody looks");
                drop(turn);
            })
        };
        // The order of the tickets counts, not the order in which they start waiting.
        let third = waits(third, 3);
        tokio::task::yield_now().await;
        let second = waits(second, 2);
        tokio::task::yield_now().await;
        assert!(order.try_recv().is_err(), "the first has its turn");
        drop(first);
        second.await.expect("it ends");
        third.await.expect("it ends");
        assert_eq!((order.recv().await, order.recv().await), (Some(2), Some(3)));
        assert!(!turns.is_awaited(shard(1)), "all had their turn");
    }
}
