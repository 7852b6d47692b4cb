//! Validates one batch, queues it at its shard's leader, and builds the response.

use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{
    BatchError, BatchInfo, BatchView, Codec, HEADER_BYTES, IdempotentProducer, ProducerSequence,
    TransactionMarker, validate_and_fix_allowing_transactional, validate_and_fix_non_transactional,
    validate_fix_and_decode_batch,
};
use meridian_enforcement::BatchVerdict;
use meridian_metadata::catalog::StreamRow;
use meridian_reads::generations::SWITCH_WAIT_TIMEOUT;
use meridian_region::LeaderLocation;
use meridian_shard::{
    KeyPartitioning, PublishAck, PublishError, PublishRejection, RequestId, ShardHandle, ShardPublishRequest,
};
use meridian_types::{Partition, RegionId, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::gateway::home_forwarder::{
    ForwardedBatch, PendingForward, StoringRegionsResult, failover_wait_deadline, unknown_outcome_error,
    wait_until_domain_leaves,
};
use crate::gateway::observed_clients::ClientRole;
use crate::gateway::quota_table::limit::QuotaLimitKind;
use crate::gateway::usage_counters::PendingBatchUsage;
use crate::publish::confirm::{confirm_reply, must_confirm_reply};
use crate::publish::contract::{
    check_contract_inline, find_contract_violations, has_enforced_contract, report_contract_violations,
};
use crate::publish::delivery_times::DeliveryTimeLimits;
use crate::publish::errors::SUGGESTED_RETRY_DELAY;
pub use crate::publish::errors::batch_error_to_api;
pub(crate) use crate::publish::errors::{deadline_exceeded_error, publish_error_to_api, queue_full_error};
pub use crate::publish::limits::BatchSource;
use crate::publish::limits::batch_limits;
use crate::publish::route::{
    HomeRoute, expired_lease_message, explain_missing_leader, has_lease_expired, home_route,
    transaction_outside_home_error,
};
use crate::publish::sent_batch::{SentBatchInfo, has_transactional_events};
use crate::quotas::accounting::meter_publish;
use meridian_transport::byte_budget::BytePermit;

const DEFAULT_PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a batch waits for its shard to elect a leader before the publish fails with NOT_LEADER.
pub(super) const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The memory-budget permits that a batch keeps while the node has it in memory.
#[derive(Default)]
pub struct BatchMemoryPermits {
    _message_permit: BytePermit,
    _events_permit: BytePermit,
}

impl BatchMemoryPermits {
    /// `message` is the permit for the request's bytes. `events` is the permit for any extra memory that the decoded
    /// events need.
    pub fn new(message: BytePermit, events: BytePermit) -> Self {
        Self { _message_permit: message, _events_permit: events }
    }
}

/// A batch in its shard's queue. Its memory stays reserved until the shard has processed it, even if the client has
/// disconnected.
pub struct QueuedBatch {
    ack_rx: Option<oneshot::Receiver<Result<PublishAck, PublishRejection>>>,
    memory: BatchMemoryPermits,
    deadline: Instant,
    sent_batch: SentBatchInfo,
    usage: Option<PendingBatchUsage>,
    /// Set if the batch was forwarded to its stream's home region.
    storing_regions: Option<StoringRegionsResult>,
    /// Set if the batch was forwarded to the home of a failover domain.
    domain_home: Option<RegionId>,
    /// The regions that store the batch, once this node has confirmed it for a failover domain.
    pub(crate) confirmed_regions: Option<Vec<String>>,
}

impl QueuedBatch {
    /// The shard of this region to which the batch was routed.
    pub fn shard(&self) -> ShardId {
        self.sent_batch.shard
    }

    /// Whether a remote home has responded to the batch.
    pub(super) fn has_reached_home(&self) -> bool {
        self.storing_regions.as_ref().is_some_and(|report| report.get().is_some())
    }

    /// Lets the batch be acknowledged before its failover domain has confirmed it. For transaction markers only.
    pub fn skip_confirmation(&mut self, gateway: &Gateway) {
        self.confirmed_regions = Some(vec![gateway.local_node().region.to_string()]);
    }

    /// Returns the batch's memory reservation, for reuse in another attempt. Call this only after the shard has
    /// replied.
    pub fn into_memory(mut self) -> BatchMemoryPermits {
        std::mem::take(&mut self.memory)
    }
}

/// The durability that a batch needs before it is acknowledged, and the deadline for reaching it.
#[derive(Clone, Copy, Debug)]
pub struct AckPolicy {
    /// Number of regions that must store the batch, including this one.
    pub min_regions: u32,
    pub deadline: Instant,
}

/// A valid batch that is not queued yet.
pub struct ValidatedBatch {
    pub publish_request: ShardPublishRequest,
    pub batch_info: BatchInfo,
    pub shard: ShardId,
    pub started_at: Instant,
    pub deadline: Instant,
    pub memory: BatchMemoryPermits,
    /// Number of regions that must store the batch before it is acknowledged.
    pub min_regions: u32,
    /// Whether a client published the batch, rather than the node itself.
    pub is_from_client: bool,
    /// Whether the batch goes to whichever region is its stream's home when it is queued.
    pub routes_to_current_home: bool,
}

/// Updates the shard of a batch whose stream may have moved since the batch was validated.
///
/// # Errors
/// PLACEMENT_REFUSED if the stream has left this region.
fn follow_move(gateway: &Gateway, batch: &mut ValidatedBatch) -> Result<(), ApiError> {
    let (catalog, request) = (gateway.catalog().state(), &batch.publish_request);
    if let Some(row) = catalog.stream(request.stream).filter(|row| row.generation() > 0) {
        gateway.check_stores_stream(row)?;
        batch.shard = gateway.shard_host().local_shard_id(row.id, request.partition, row.shard_set_shards);
    }
    Ok(())
}

impl ValidatedBatch {
    /// Returns the region that must store the batch now.
    pub(crate) fn route(&self, gateway: &Gateway) -> HomeRoute {
        if self.routes_to_current_home {
            home_route(gateway, self.publish_request.stream)
        } else if gateway.catalog().state().moves().is_switching(self.publish_request.stream) {
            HomeRoute::PausedForMove
        } else {
            HomeRoute::Local
        }
    }

    pub(super) fn copy_without_memory(&self) -> Self {
        Self { publish_request: self.publish_request.clone(), memory: BatchMemoryPermits::default(), ..*self }
    }

    pub fn size_bytes(&self) -> u32 {
        u32::try_from(self.publish_request.batch.len()).unwrap_or(u32::MAX)
    }

    /// Returns the information about this batch that the gateway keeps until the shard replies.
    pub fn to_sent_batch_info(&self, gateway: &Gateway) -> SentBatchInfo {
        let Self { publish_request, batch_info, started_at, min_regions, .. } = self;
        SentBatchInfo::new(
            publish_request.stream,
            self.shard,
            batch_info,
            &publish_request.batch,
            *started_at,
            gateway.step_tracer(),
        )
        .with_min_regions(*min_regions)
    }
}

/// The reason why a batch was not queued.
pub(crate) enum EnqueueError {
    /// The shard has no leader at the moment. The batch is returned for a retry.
    NoLeader(Box<ValidatedBatch>),
    /// The batch was rejected and must not be queued again.
    Rejected(ApiError),
}

impl Drop for QueuedBatch {
    fn drop(&mut self) {
        if let Some(reply) = self.ack_rx.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (memory, usage) = (std::mem::take(&mut self.memory), self.usage.take());
            runtime.spawn(async move {
                if let (Ok(reply), Some(usage)) = (reply.await, usage) {
                    usage.record_outcome(&reply);
                }
                drop(memory);
            });
        }
    }
}

/// Converts a request's timeout in milliseconds to a deadline. 0 selects the default.
pub(crate) fn deadline_from_timeout(timeout_ms: u64) -> Instant {
    Instant::now()
        + if timeout_ms == 0 {
            DEFAULT_PUBLISH_TIMEOUT
        } else {
            Duration::from_millis(timeout_ms.min(3_600_000))
        }
}

impl Gateway {
    /// Validates a client's batch, checks it against the stream's contract, and charges it to the client's quotas.
    ///
    /// # Errors
    /// The reason why the batch is rejected.
    pub async fn admit_and_validate_batch(
        &self,
        stream: &StreamRow,
        partition: Partition,
        batch: Bytes,
        ack_policy: AckPolicy,
        memory: BatchMemoryPermits,
        source: BatchSource,
    ) -> Result<ValidatedBatch, ApiError> {
        self.admit_publish(stream, &batch)?;
        self.validate_admitted_batch(stream, partition, batch, ack_policy, memory, source).await
    }

    /// Checks that the stream accepts publishes, and charges the batch to the caller's quotas. Call once per batch.
    pub(crate) fn admit_publish(&self, stream: &StreamRow, batch: &[u8]) -> Result<(), ApiError> {
        self.check_ready()?;
        // Clients cannot publish to system streams, even if authentication is disabled.
        if stream.tenant == TenantId::SYSTEM {
            let message = format!(
                "cannot publish to system stream {}: only the cluster itself writes to it",
                stream.name
            );
            return Err(ApiError::new(Reason::PermissionDenied, message));
        }
        let quotas = self.caller_quotas(stream.tenant);
        quotas.check_storage_and_mirroring_quotas()?;
        quotas.consume(QuotaLimitKind::IngressRate, batch.len() as u64);
        quotas.consume(QuotaLimitKind::RequestRate, 1);
        self.observe_client(stream.id, ClientRole::Publisher);
        Ok(())
    }

    /// Validates a batch that has passed [`Self::admit_publish`], without charging the batch to a quota again.
    pub(crate) async fn validate_admitted_batch(
        &self,
        stream: &StreamRow,
        partition: Partition,
        batch: Bytes,
        ack_policy: AckPolicy,
        memory: BatchMemoryPermits,
        source: BatchSource,
    ) -> Result<ValidatedBatch, ApiError> {
        let limits = batch_limits(self, stream, source);
        let (allow_transactional, partitioning) = match source {
            BatchSource::MeridianClient(partitioning) => (false, partitioning),
            BatchSource::Import => (false, None),
            BatchSource::KafkaClient => {
                let is_transactional = BatchView::new(&batch).is_ok_and(|batch| batch.is_transactional());
                if is_transactional && !self.transactions_enabled() {
                    // Return a retryable error: another node has just enabled transactions and issued the producer's
                    // id, but this node's catalog does not show that yet.
                    return Err(self.not_ready_error());
                }
                (true, None)
            }
        };
        // A batch that was partitioned with an outdated partition count is never stored. The shard only checks whether
        // it already has a copy.
        let may_be_stored = !partitioning.is_some_and(|partitioning| partitioning.is_outdated());
        let mut verdict = BatchVerdict::Valid;
        let validated_batch = if may_be_stored && has_enforced_contract(self, stream) {
            validate_fix_and_decode_batch(batch, &limits, allow_transactional).map(|(batch, records)| {
                verdict = check_contract_inline(self, stream, &records);
                (batch, *records.info())
            })
        } else if allow_transactional {
            validate_and_fix_allowing_transactional(batch, &limits)
        } else {
            validate_and_fix_non_transactional(batch, &limits)
        };
        let checked_batch =
            self.build_validated_batch(stream, partition, validated_batch, ack_policy, memory, partitioning)?;
        if checked_batch.batch_info.has_delivery_times
            && may_be_stored
            && !matches!(source, BatchSource::Import)
            && let Err(error) = DeliveryTimeLimits::of_stream(self, stream)
                .check_batch(stream.name.as_str(), checked_batch.publish_request.batch.clone())
            // The batch may have been stored before the stream's retention was reduced.
            && !Box::pin(self.is_duplicate(stream, &checked_batch)).await?
        {
            return Err(error);
        }
        if !matches!(verdict, BatchVerdict::Valid) {
            Box::pin(self.enforce_contract(stream, &checked_batch, verdict)).await?;
        }
        Ok(ValidatedBatch { is_from_client: true, ..checked_batch })
    }

    /// Rejects a batch that violates the stream's contract, unless it is a retry of a batch that was stored before the
    /// contract applied. Rejecting that retry would tell the producer that stored events are missing.
    async fn enforce_contract(
        &self,
        stream: &StreamRow,
        batch: &ValidatedBatch,
        verdict: BatchVerdict,
    ) -> Result<(), ApiError> {
        match find_contract_violations(self, stream, &batch.publish_request.batch, verdict).await? {
            Some(violations) if violations.is_batch_rejected && self.is_duplicate(stream, batch).await? => {
                Ok(())
            }
            Some(violations) => report_contract_violations(self, stream, &violations),
            None => Ok(()),
        }
    }

    /// Asks the shard's leader whether an idempotent producer's batch is already stored. Never stores the batch.
    async fn is_duplicate(&self, stream: &StreamRow, batch: &ValidatedBatch) -> Result<bool, ApiError> {
        if batch.batch_info.producer.is_none() {
            return Ok(false);
        }
        let outdated =
            KeyPartitioning { assumed_partitions: 0, ..KeyPartitioning::new(stream.settings.partitions) };
        let mut probe = batch.copy_without_memory();
        probe.publish_request.partitioning = Some(outdated);
        let mut queued_probe = self.enqueue_batch(probe).await?;
        match self.wait_for_ack(&mut queued_probe).await? {
            Ok(ack) => Ok(ack.is_duplicate),
            Err(PublishRejection::PartitionsChanged { .. }) => Ok(false),
            Err(rejection) => Err(publish_error_to_api(rejection.into())),
        }
    }

    /// Builds the batch for the marker that ends a transaction.
    ///
    /// # Errors
    /// NO_SUCH_PARTITION if the stream does not have `partition`.
    pub fn build_transaction_marker_batch(
        &self,
        stream: &StreamRow,
        partition: Partition,
        marker: TransactionMarker,
        ack_policy: AckPolicy,
    ) -> Result<ValidatedBatch, ApiError> {
        let (max_timestamp, marker_producer) = (
            self.clock().now(),
            IdempotentProducer {
                id: marker.producer,
                epoch: marker.epoch,
                base_sequence: ProducerSequence::ZERO,
            },
        );
        let validated_batch = marker.to_batch(max_timestamp).map(|batch| {
            let (producer, uncompressed_bytes) =
                (marker.fences_previous_epoch.then_some(marker_producer), batch.len() - HEADER_BYTES);
            (
                batch,
                BatchInfo {
                    event_count: 1,
                    producer,
                    max_timestamp,
                    codec: Codec::None,
                    uncompressed_bytes,
                    has_delivery_times: false,
                },
            )
        });
        let batch = self.build_validated_batch(
            stream,
            partition,
            validated_batch,
            ack_policy,
            BatchMemoryPermits::default(),
            None,
        )?;
        // A marker belongs in the lane that has the transaction's events, even if the home has moved since.
        Ok(ValidatedBatch { routes_to_current_home: false, ..batch })
    }

    /// Validates a batch that the node itself publishes. Works even before the node is ready to serve clients.
    ///
    /// # Errors
    /// The reason why the batch is rejected.
    pub fn validate_internal_batch(
        &self,
        stream: &StreamRow,
        partition: Partition,
        batch: Bytes,
        ack_policy: AckPolicy,
    ) -> Result<ValidatedBatch, ApiError> {
        let validated_batch = validate_and_fix_non_transactional(
            batch,
            &batch_limits(self, stream, BatchSource::MeridianClient(None)),
        );
        self.build_validated_batch(
            stream,
            partition,
            validated_batch,
            ack_policy,
            BatchMemoryPermits::default(),
            None,
        )
    }

    pub(super) fn build_validated_batch(
        &self,
        stream: &StreamRow,
        partition: Partition,
        validated_batch: Result<(Bytes, BatchInfo), BatchError>,
        ack_policy: AckPolicy,
        memory: BatchMemoryPermits,
        partitioning: Option<KeyPartitioning>,
    ) -> Result<ValidatedBatch, ApiError> {
        if partition.0 >= stream.settings.partitions {
            return Err(ApiError::new(
                Reason::NoSuchPartition,
                format!(
                    "stream {} has partitions 0 to {}, not {partition}",
                    stream.name,
                    stream.settings.partitions - 1
                ),
            )
            .with("partitions", stream.settings.partitions));
        }
        let (batch, batch_info) = validated_batch.map_err(batch_error_to_api)?;
        let publish_request = ShardPublishRequest {
            // A placeholder, because the shard's task assigns the request id.
            request_id: RequestId(0),
            tenant: stream.tenant,
            stream: stream.id,
            partition,
            batch,
            event_count: batch_info.event_count,
            producer: batch_info.producer,
            partitioning,
            position: None,
            keys: None,
        };
        let shard = self.shard_host().local_shard_id(stream.id, partition, stream.shard_set_shards);
        let AckPolicy { min_regions, deadline } = ack_policy;
        let started_at = Instant::now();
        Ok(ValidatedBatch {
            publish_request,
            batch_info,
            shard,
            started_at,
            deadline,
            memory,
            min_regions,
            is_from_client: false,
            routes_to_current_home: true,
        })
    }

    /// Queues a batch at its shard's leader. If there is no leader, retries for up to `ELECTION_WAIT_TIMEOUT`, so that most
    /// clients never notice a short election. A conversion or a switch to other shards extends the wait.
    ///
    /// # Errors
    /// After any error, the batch is neither queued nor stored.
    pub async fn enqueue_batch(&self, mut batch: ValidatedBatch) -> Result<QueuedBatch, ApiError> {
        let mut election_deadline = batch.started_at + ELECTION_WAIT_TIMEOUT;
        loop {
            match self.try_enqueue_batch(batch).await {
                Ok(queued) => return Ok(queued),
                Err(EnqueueError::Rejected(error)) => return Err(error),
                Err(EnqueueError::NoLeader(returned_batch)) => batch = *returned_batch,
            }
            let (catalog, stream, now) =
                (self.catalog().state(), batch.publish_request.stream, Instant::now());
            if catalog.moves().is_switching(stream) || catalog.homes().pending_conversion(stream).is_some() {
                election_deadline = (now + ELECTION_WAIT_TIMEOUT).min(batch.started_at + SWITCH_WAIT_TIMEOUT);
            }
            if now >= election_deadline.min(batch.deadline) {
                let error = self.rejection_error(PublishRejection::NotLeader, stream);
                return Err(crate::quorum::name_awaited_nodes(self, batch.shard, error));
            }
            tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
        }
    }

    /// Queues a batch at its shard's leader, which may be on another node. Batches from one caller stay in order.
    ///
    /// # Errors
    /// [`EnqueueError::NoLeader`] if no leader is available, because this call does not wait for an election. Otherwise
    /// the reason that the batch was rejected, such as a full disk or a full queue.
    pub(crate) async fn try_enqueue_batch(
        &self,
        mut batch: ValidatedBatch,
    ) -> Result<QueuedBatch, EnqueueError> {
        let route = batch.route(self);
        follow_move(self, &mut batch).map_err(EnqueueError::Rejected)?;
        match route {
            HomeRoute::Local => {}
            HomeRoute::PausedForMove | HomeRoute::LeaseExpired => {
                return Err(EnqueueError::NoLeader(Box::new(batch)));
            }
            HomeRoute::Remote(home) => {
                return self.forward_to_home(home, batch).map_err(EnqueueError::Rejected);
            }
        }
        self.check_disk_space(batch.shard).map_err(EnqueueError::Rejected)?;
        let enqueue_attempt = tokio::time::timeout_at(batch.deadline, self.send_to_leader(&batch));
        let enqueue_attempt =
            enqueue_attempt.await.map_err(|_| EnqueueError::Rejected(queue_full_error()))?;
        match enqueue_attempt {
            Ok(reply) => {
                let (sent_batch, usage) = (
                    batch.to_sent_batch_info(self),
                    meter_publish(self, &batch.publish_request, batch.is_from_client),
                );
                let ValidatedBatch { deadline, memory, .. } = batch;
                Ok(QueuedBatch {
                    ack_rx: Some(reply),
                    memory,
                    deadline,
                    sent_batch,
                    usage,
                    storing_regions: None,
                    domain_home: None,
                    confirmed_regions: None,
                })
            }
            Err(PublishError::Rejected(PublishRejection::NotLeader)) => {
                Err(EnqueueError::NoLeader(Box::new(batch)))
            }
            Err(error) => Err(EnqueueError::Rejected(publish_error_to_api(error))),
        }
    }

    /// Sends a batch to the region that is its stream's home. That region meters it.
    pub(super) fn forward_to_home(
        &self,
        home: RegionId,
        batch: ValidatedBatch,
    ) -> Result<QueuedBatch, ApiError> {
        let sent_batch = batch.to_sent_batch_info(self);
        let ValidatedBatch { publish_request, deadline, memory, min_regions, is_from_client, .. } = batch;
        let domain_home = self.catalog().state().domain_of(publish_request.stream).map(|_| home);
        if domain_home.is_none() && has_transactional_events(&publish_request.batch) {
            return Err(transaction_outside_home_error(self, publish_request.stream, home));
        }
        let permit = domain_home
            .map(|_| self.home_forwarder().admit_domain_batch(publish_request.batch.len()))
            .transpose()?;
        let ((reply, ack_rx), report) = (oneshot::channel(), StoringRegionsResult::default());
        let pending_forward =
            PendingForward { deadline, reply, storing_regions: report.clone(), _domain_permit: permit };
        self.home_forwarder().send(
            self.reads(),
            home,
            ForwardedBatch { publish_request, min_regions, is_from_client, pending_forward },
        );
        Ok(QueuedBatch {
            ack_rx: Some(ack_rx),
            memory,
            deadline,
            sent_batch,
            usage: None,
            storing_regions: Some(report),
            domain_home,
            confirmed_regions: None,
        })
    }

    /// Checks that this node holds the home lease, if `stream` is a home stream with automatic failover.
    ///
    /// # Errors
    /// NOT_LEADER, which clients retry.
    pub fn check_home_lease(&self, stream: StreamId) -> Result<(), ApiError> {
        if self
            .catalog()
            .state()
            .homes()
            .get(stream)
            .is_some_and(|home| has_lease_expired(self, stream, home))
        {
            let message = expired_lease_message(self, stream);
            return Err(ApiError::new(Reason::NotLeader, message).retry_after(SUGGESTED_RETRY_DELAY));
        }
        Ok(())
    }

    /// Checks that there is disk space for a shard's batches.
    ///
    /// # Errors
    /// DISK_FULL.
    pub fn check_disk_space(&self, shard: ShardId) -> Result<(), ApiError> {
        if !self.region().is_out_of_space(shard) {
            return Ok(());
        }
        let message = "the disk is full on this partition's leader, or on a majority of its replicas; publishing \
         resumes automatically when space is available";
        Err(ApiError::new(Reason::DiskFull, message).retry_after(Duration::from_secs(1)))
    }

    /// Returns the shard's handle if this node leads the shard.
    ///
    /// # Errors
    /// DISK_FULL if there is not enough disk space to write to the shard.
    pub(crate) fn local_leader(&self, shard: ShardId) -> Result<Option<ShardHandle>, ApiError> {
        self.check_disk_space(shard)?;
        match self.region().leader_location(shard) {
            LeaderLocation::Local(leader) => Ok(Some(leader)),
            LeaderLocation::Remote(_) | LeaderLocation::NoLeader => Ok(None),
        }
    }

    async fn send_to_leader(
        &self,
        batch: &ValidatedBatch,
    ) -> Result<oneshot::Receiver<Result<PublishAck, PublishRejection>>, PublishError> {
        match self.region().leader_location(batch.shard) {
            LeaderLocation::Local(leader) => leader.begin_publish(batch.publish_request.clone()).await,
            LeaderLocation::Remote(node) => {
                self.region().forward_publish(node, batch.shard, batch.publish_request.clone()).await
            }
            LeaderLocation::NoLeader => Err(PublishError::Rejected(PublishRejection::NotLeader)),
        }
    }

    /// Waits until a batch is committed and stored in the required number of regions.
    ///
    /// # Errors
    /// The batch was rejected, or its outcome is unknown at the deadline.
    pub async fn finish_publish(&self, mut queued: QueuedBatch) -> Result<v1::PublishedBatch, ApiError> {
        let result = self.wait_for_ack(&mut queued).await?;
        self.finish_acknowledged_publish(&queued, result).await
    }

    /// Builds the response from a shard's reply, after waiting for the required number of regions.
    ///
    /// # Errors
    /// The shard rejected the batch, or too few regions stored it and the stream treats that as an error.
    pub async fn finish_acknowledged_publish(
        &self,
        queued: &QueuedBatch,
        result: Result<PublishAck, PublishRejection>,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let reported_regions = queued.storing_regions.as_ref().and_then(|report| report.get()?.as_ref().ok());
        let known_regions = reported_regions.or(queued.confirmed_regions.as_ref());
        self.finish_reply(&queued.sent_batch, result, known_regions, queued.deadline).await
    }

    /// Like [`Self::finish_acknowledged_publish`]. Does not wait if `known_regions` lists the regions that store the batch.
    pub(super) async fn finish_reply(
        &self,
        sent: &SentBatchInfo,
        result: Result<PublishAck, PublishRejection>,
        known_regions: Option<&Vec<String>>,
        deadline: Instant,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let (frame, min_regions) =
            (result.as_ref().ok().map(|ack| self.frame_position(ack, sent.shard)), sent.min_regions);
        let mut published = self.build_publish_response(result, sent)?;
        if let (Some(regions), Some(first_position)) = (known_regions, &mut published.first) {
            debug_assert!(!regions.is_empty(), "the region that acknowledged a batch stores it");
            first_position.regions.clone_from(regions);
            first_position.missing_regions = min_regions.saturating_sub(regions.len() as u32);
        } else if let (Some(frame), Some(first_position)) =
            (frame.filter(|_| min_regions > 1), &mut published.first)
        {
            self.wait_for_regions(frame, min_regions, deadline).await;
            self.set_durable_regions(first_position, frame, min_regions);
        }
        self.check_missing_regions(sent.stream, published)
    }

    /// Waits for the shard's reply to a batch. In a failover domain, also waits until that reply is confirmed.
    ///
    /// # Errors
    /// The deadline passed, the shard stopped or the domain's home moved, so the outcome is unknown.
    pub async fn wait_for_ack(
        &self,
        queued: &mut QueuedBatch,
    ) -> Result<Result<PublishAck, PublishRejection>, ApiError> {
        let make_stopped_error = || publish_error_to_api(PublishError::NodeStopping);
        let ack_rx = queued.ack_rx.as_mut().ok_or_else(make_stopped_error)?;
        let (stream, reply) = (queued.sent_batch.stream, tokio::time::timeout_at(queued.deadline, ack_rx));
        let reply = match queued.domain_home {
            None => reply.await,
            Some(home) => tokio::select! {
                biased;
                reply = reply => reply,
                () = Box::pin(wait_until_domain_leaves(self.reads(), stream, home)) => {
                    return Err(unknown_outcome_error());
                }
            },
        };
        let reply = reply.map_err(|_| deadline_exceeded_error())?;
        queued.ack_rx = None;
        if let (Ok(reply), Some(usage)) = (&reply, queued.usage.take()) {
            usage.record_outcome(reply);
        }
        let reply = reply.map_err(|_| match queued.storing_regions.as_ref().map(|report| report.get()) {
            Some(Some(Err(error))) => error.clone(),
            Some(_) if queued.domain_home.is_some() => unknown_outcome_error(),
            Some(_) => {
                let message =
                    "the connection to the stream's home region was lost; the batch may have been stored";
                ApiError { message: message.to_owned(), ..make_stopped_error() }
            }
            None => make_stopped_error(),
        })?;
        // A reply without the home's report means that the home is unreachable.
        if let Some(home) = queued.domain_home
            && queued.storing_regions.as_ref().is_some_and(|report| report.get().is_none())
        {
            queued.memory = BatchMemoryPermits::default();
            let deadline = failover_wait_deadline(queued.sent_batch.received_at, queued.deadline);
            let failover = Box::pin(wait_until_domain_leaves(self.reads(), stream, home));
            let _ = tokio::time::timeout_at(deadline, failover).await;
        }
        if queued.storing_regions.is_none()
            && queued.confirmed_regions.is_none()
            && must_confirm_reply(self, stream, &reply)
        {
            // Free the memory, so that a domain that cannot confirm does not block other tenants' publishes.
            if reply.is_ok() {
                queued.memory = BatchMemoryPermits::default();
            }
            let regions = Box::pin(confirm_reply(self, &queued.sent_batch, &reply, queued.deadline)).await?;
            queued.confirmed_regions = Some(regions);
        }
        Ok(reply)
    }

    /// Builds the response from a shard's reply, and updates the publish metrics.
    ///
    /// # Errors
    /// The shard rejected the batch.
    pub(crate) fn build_publish_response(
        &self,
        result: Result<PublishAck, PublishRejection>,
        sent: &SentBatchInfo,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let ack = result.map_err(|rejection| self.rejection_error(rejection, sent.stream))?;
        let metrics = self.metrics();
        sent.record_ack(&ack, metrics, self.step_tracer());
        if ack.is_duplicate {
            metrics.duplicate_batches.inc();
        } else {
            let (events, bytes) = (u64::from(sent.event_count), sent.batch_bytes as u64);
            metrics.published_events.inc_by(events);
            metrics.published_bytes.inc_by(bytes);
            self.stream_counter_table().for_stream(sent.stream).record_published(events, bytes);
        }
        Ok(v1::PublishedBatch {
            first: Some(v1::Position {
                lane: Some(ack.lane.into()),
                offset: ack.base_offset.0,
                hlc: ack.hlc.0,
                regions: self.regions_storing_frame(self.frame_position(&ack, sent.shard)),
                missing_regions: 0,
            }),
            events: sent.event_count,
            duplicate: ack.is_duplicate,
        })
    }

    /// Converts a shard's rejection to an API error. If the producer expired because the stream was deleted and
    /// recreated, the message says so.
    fn rejection_error(&self, rejection: PublishRejection, stream: StreamId) -> ApiError {
        let is_producer_expired = matches!(rejection, PublishRejection::ProducerExpired);
        let mut error = publish_error_to_api(rejection.into());
        if error.reason == Reason::NotLeader {
            return explain_missing_leader(self, stream, error);
        }
        let state = self.catalog().state();
        let row = state.stream(stream).filter(|_| is_producer_expired);
        if let Some((row, old_id)) =
            row.and_then(|row| Some((row, state.deleted_streams_with_same_name(row).next()?)))
        {
            let name = &row.name;
            error.message = format!(
                "stream {name} was deleted and created again (old id {old_id}, new id {}), so the \
                 producer session has ended; call InitProducer to start a new session",
                row.id
            );
            error = error.with("stream_id", row.id);
        }
        error
    }
}
