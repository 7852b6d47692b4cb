//! Forwards a home stream's batches to its home region when they are published elsewhere. Batches are sent in order,
//! over one call per region.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use meridian_metadata::catalog::Catalog;
use meridian_reads::peers::PeerError;
use meridian_reads::reads::ReadRouter;
use meridian_region::{forward_result_from_wire, publish_to_wire};
use meridian_shard::{PublishAck, PublishRejection, ShardPublishRequest};
use meridian_transport::byte_budget::{ByteBudget, BytePermit};
use meridian_transport::call_limits::BATCH_MEMORY_OVERHEAD_BYTES;
use meridian_types::{RegionId, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Streaming;

/// Maximum number of forwarded batches per call that wait for their shard or for other regions.
pub const MAX_PENDING_FORWARDED_BATCHES: usize = 4096;
const OVERLOADED_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_WAIT_FOR_FAILOVER: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long to keep waiting for the home region's response after a batch's deadline, or after the stream's home has
/// moved.
const HOME_RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The timeout sent to the home region is shortened by up to this much, so that its response arrives before the
/// client's deadline.
const MAX_TIME_RESERVED_FOR_RESPONSE: Duration = Duration::from_secs(1);

/// The home's report on a forwarded batch: the regions that store it, or the error that rejected it.
pub(crate) type StoringRegionsResult = Arc<OnceLock<Result<Vec<String>, ApiError>>>;

/// A batch for a stream whose home is another region.
pub(crate) struct ForwardedBatch {
    pub publish_request: ShardPublishRequest,
    pub min_regions: u32,
    pub is_from_client: bool,
    pub pending_forward: PendingForward,
}

/// The recipient of a forwarded batch's result. Dropping it reports that the outcome is unknown.
pub(crate) struct PendingForward {
    pub deadline: Instant,
    pub reply: oneshot::Sender<Result<PublishAck, PublishRejection>>,
    pub storing_regions: StoringRegionsResult,
    pub _domain_permit: Option<BytePermit>,
}

/// Holds a queue of batches to forward for each home region. The publishers' memory permits bound the queues' size.
pub(crate) struct HomeForwarder {
    queues: Mutex<HashMap<RegionId, mpsc::UnboundedSender<ForwardedBatch>>>,
    domain_budget: Arc<ByteBudget>,
    key_step_failures: Mutex<HashMap<RegionId, usize>>,
}

impl HomeForwarder {
    pub fn new(request_budget_bytes: u64) -> Self {
        let domain_budget = ByteBudget::new(request_budget_bytes / 2);
        Self { queues: Mutex::default(), domain_budget, key_step_failures: Mutex::default() }
    }

    /// Returns a number that selects the node of `home` that receives the steps of PublishOnce calls.
    pub fn key_step_rotation(&self, home: RegionId) -> usize {
        self.key_step_failures.lock().get(&home).copied().unwrap_or(0)
    }

    /// Selects the next node, unless a concurrent step has already done so.
    pub fn record_key_step_failure(&self, home: RegionId, rotation: usize) {
        let mut failures = self.key_step_failures.lock();
        let current = failures.entry(home).or_default();
        *current = (*current).max(rotation + 1);
    }

    /// Admits a batch of a failover domain. Such batches get half of the request memory and of a call's slots, so that a
    /// domain that cannot confirm does not block other tenants' publishes.
    pub fn admit_domain_batch(&self, batch_bytes: usize) -> Result<BytePermit, ApiError> {
        let capacity = self.domain_budget.capacity_bytes();
        let bytes_per_slot = capacity.div_ceil(MAX_PENDING_FORWARDED_BATCHES as u64 / 2);
        let cost = (batch_bytes as u64 + BATCH_MEMORY_OVERHEAD_BYTES).clamp(bytes_per_slot, capacity);
        self.domain_budget.try_acquire(cost).ok_or_else(|| {
            let message =
                "too many batches are waiting for their home region; try again, and check `meridian lag`";
            ApiError::new(Reason::Overloaded, message).retry_after(OVERLOADED_RETRY_DELAY)
        })
    }

    /// Queues a batch for `home`, behind the batches that were queued earlier.
    pub fn send(&self, reads: &ReadRouter, home: RegionId, batch: ForwardedBatch) {
        let mut queues = self.queues.lock();
        let queue = queues.entry(home).or_insert_with(|| {
            let (queue, batches) = mpsc::unbounded_channel();
            tokio::spawn(forward_batches(reads.clone(), home, batches));
            queue
        });
        let _ = queue.send(batch);
    }
}

/// Forwards `batches` to a node of the region `home`, opening a new call whenever a batch arrives and no call is open.
/// Runs until the gateway is dropped.
async fn forward_batches(
    reads: ReadRouter,
    home: RegionId,
    mut batches: mpsc::UnboundedReceiver<ForwardedBatch>,
) {
    // Start at an index based on this node's ID, so that this region's nodes connect to different nodes of the home
    // region.
    let mut next_node = reads.local_node().node.0 as usize;
    while let Some(first_batch) = batches.recv().await {
        let nodes = reads.nodes_in(|region| region == home);
        let mut call = None;
        for _ in 0..nodes.len() {
            let node = nodes[next_node % nodes.len()];
            next_node += 1;
            match reads.peers().open_home_publish_call(node).await {
                Ok(opened) => {
                    call = Some(opened);
                    break;
                }
                Err(PeerError::Unreachable(reason)) => {
                    tracing::debug!(%node, reason, "cannot forward events to a node")
                }
                Err(PeerError::Rejected(error)) => {
                    tracing::debug!(%node, %error, "cannot forward events to a node")
                }
            }
        }
        if let Some((requests, responses)) = call {
            let call =
                PublishAtHomeCall { requests, pending_by_request_id: BTreeMap::new(), next_request_id: 0 };
            call.run(&reads, home, first_batch, &mut batches, responses).await;
        } else {
            for batch in [first_batch].into_iter().chain(std::iter::from_fn(|| batches.try_recv().ok())) {
                let _ = batch.pending_forward.reply.send(Err(PublishRejection::NotLeader));
            }
        }
    }
}

/// Whether the failover domain that covers a stream has left the region `home`, or is being forced away from it. A
/// restore forwards batches to the region of each lane, wherever the home is.
fn has_domain_left(catalog: &Catalog, stream: StreamId, home: RegionId) -> bool {
    catalog.domain_of(stream).is_some_and(|domain| {
        domain.home.region != home || domain.pending_move.is_some_and(|requested| requested.is_forced)
    }) && !catalog.is_restoring(stream)
}

/// Resolves when a batch that was forwarded to `home` should be retried without waiting for that region's response.
pub(crate) async fn wait_until_domain_leaves(reads: &ReadRouter, stream: StreamId, home: RegionId) {
    let mut applied = reads.catalog().watch_applied_entry_count();
    while !has_domain_left(&reads.catalog().state(), stream, home) && applied.changed().await.is_ok() {}
}

/// Returns until when the rejection of a batch waits for the failover of an unreachable home. After immediate rejections,
/// a client's backoff would outlast the failover.
pub(crate) fn failover_wait_deadline(received_at: Instant, deadline: Instant) -> Instant {
    received_at + (deadline.saturating_duration_since(received_at) / 2).min(MAX_WAIT_FOR_FAILOVER)
}

/// Returns the error for a forwarded batch that a failover domain's home has not confirmed. Unlike NOT_LEADER, its reason
/// tells Kafka clients that the batch may be stored.
pub(crate) fn unknown_outcome_error() -> ApiError {
    let message = "the tenant's home region did not confirm the batch, which may still be stored; retry with the same \
                   producer id and sequence number";
    ApiError::new(Reason::DeadlineExceeded, message)
}

fn rejection_from_wire(error: v1::Error) -> ApiError {
    let reason = Reason::parse(&error.reason).unwrap_or(Reason::Internal);
    ApiError::new(reason, format!("in the stream's home region: {}", error.message))
}

/// An open `PublishAtHome` call.
struct PublishAtHomeCall {
    requests: mpsc::UnboundedSender<v1::PublishAtHomeRequest>,
    /// The batches without a response, by request id.
    pending_by_request_id: BTreeMap<u64, (StreamId, PendingForward)>,
    next_request_id: u64,
}

impl PublishAtHomeCall {
    /// Forwards batches until the call breaks or the home stops responding.
    async fn run(
        mut self,
        reads: &ReadRouter,
        home: RegionId,
        first_batch: ForwardedBatch,
        batches: &mut mpsc::UnboundedReceiver<ForwardedBatch>,
        mut responses: Streaming<v1::PublishAtHomeResponse>,
    ) {
        self.send(first_batch);
        let mut ticker = tokio::time::interval(RESPONSE_TIMEOUT_CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                response = responses.message() => match response {
                    Ok(Some(response)) => self.complete(reads, response),
                    Ok(None) | Err(_) => return,
                },
                _ = ticker.tick(), if !self.pending_by_request_id.is_empty() => {
                    if self.has_timed_out(reads, home) {
                        return;
                    }
                }
                batch = batches.recv() => match batch {
                    Some(batch) => self.send(batch),
                    None => return,
                },
            }
        }
    }

    fn send(
        &mut self,
        ForwardedBatch { publish_request, min_regions, is_from_client: from_client, pending_forward }: ForwardedBatch,
    ) {
        let time_left = pending_forward.deadline.saturating_duration_since(Instant::now());
        let timeout = time_left.saturating_sub((time_left / 10).min(MAX_TIME_RESERVED_FOR_RESPONSE));
        self.next_request_id += 1;
        self.pending_by_request_id.insert(self.next_request_id, (publish_request.stream, pending_forward));
        let _ = self.requests.send(v1::PublishAtHomeRequest {
            call: None,
            publish: Some(publish_to_wire(self.next_request_id, publish_request)),
            min_regions,
            timeout_ms: (timeout.as_millis() as u64).max(1),
            from_client,
        });
    }

    fn complete(&mut self, reads: &ReadRouter, response: v1::PublishAtHomeResponse) {
        let answer = response.answer.unwrap_or_default();
        let Some((stream, pending)) = self.pending_by_request_id.remove(&answer.id) else { return };
        let result = forward_result_from_wire(answer);
        // The home's node may not know yet that a failover domain covers the stream.
        if matches!(result, Some(Ok(_)))
            && !response.confirmed
            && reads.catalog().state().domain_of(stream).is_some()
        {
            return;
        }
        let _ = pending
            .storing_regions
            .set(response.error.map_or(Ok(response.regions), |error| Err(rejection_from_wire(error))));
        if let Some(result) = result {
            let _ = pending.reply.send(result);
        }
    }

    /// Whether the home region's response to any batch is overdue. A network partition does not close the connection,
    /// so a response also counts as overdue soon after the stream's home has moved, or at once if the move was forced.
    fn has_timed_out(&mut self, reads: &ReadRouter, home: RegionId) -> bool {
        let (catalog, now) = (reads.catalog().state(), Instant::now());
        let pending_count = self.pending_by_request_id.len();
        self.pending_by_request_id.retain(|_, (stream, _)| !has_domain_left(&catalog, *stream, home));
        // End the call to a domain's old home, which may be dead, unless other tenants' batches still use it.
        if pending_count > 0 && self.pending_by_request_id.is_empty() {
            return true;
        }
        self.pending_by_request_id.values_mut().any(|(stream, pending)| {
            let moved = catalog
                .homes()
                .get(*stream)
                .filter(|current| current.origin.region != home && !catalog.is_restoring(*stream));
            if moved.is_some() {
                pending.deadline = pending.deadline.min(now);
            }
            now > pending.deadline + HOME_RESPONSE_GRACE_PERIOD
                || moved.is_some_and(|moved| moved.was_moved_by_force())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_a_failover_ends_before_the_deadline() {
        let now = Instant::now();
        let wait = |timeout_ms| failover_wait_deadline(now, now + Duration::from_millis(timeout_ms)) - now;
        assert_eq!([wait(400), wait(30_000)], [Duration::from_millis(200), MAX_WAIT_FOR_FAILOVER]);
    }

    #[test]
    fn domains_get_half_of_the_slots_and_of_the_memory() {
        let forwarder = HomeForwarder::new(64 << 20);
        for (batch_bytes, expected) in [(1, MAX_PENDING_FORWARDED_BATCHES / 2), (1 << 20, 31), (40 << 20, 1)]
        {
            let mut permits = Vec::new();
            while let Ok(permit) = forwarder.admit_domain_batch(batch_bytes) {
                permits.push(permit);
            }
            assert_eq!(permits.len(), expected);
        }
    }
}
