//! Validates one batch, queues it at its shard's leader, and builds the response.

use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{
    BatchError, BatchInfo, BatchView, Codec, HEADER_BYTES, Marker, Producer, Sequence, accept,
    accept_in_transaction,
};
use meridian_metadata::catalog::StreamRow;
use meridian_region::Route;
use meridian_shard::{Ack, Choice, Publish, PublishError, Reject, RequestId, ShardHandle};
use meridian_types::{Partition, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::gateway::quota_table::limit::Limit;
use crate::gateway::tally::Handed;
pub use crate::publish::limits::Sender;
use crate::publish::limits::limits_of;
use crate::publish::sent_batch::SentBatch;
use crate::quotas::counting::count_handed;
use meridian_transport::byte_budget::BytePermit;

const DEADLINE: Duration = Duration::from_secs(30);
const RETRY_SOON: Duration = Duration::from_millis(100);
/// How long a batch waits for an election before its client gets NOT_LEADER.
const ELECTION_PATIENCE: Duration = Duration::from_secs(2);
const ELECTION_LOOK: Duration = Duration::from_millis(20);

/// Returns the error for a shard queue that stayed full until the client's deadline.
pub(crate) fn queue_full() -> ApiError {
    let message = "cannot publish the batch: the shard's queue stayed full until the deadline. Try again; nothing was stored";
    ApiError::new(Reason::DeadlineExceeded, message).retry_after(RETRY_SOON)
}

/// Returns the error for a batch whose outcome is unknown at the client's deadline.
pub(crate) fn not_in_time() -> ApiError {
    ApiError::new(
        Reason::DeadlineExceeded,
        "the batch was not durable within the deadline, but may still be stored. To avoid duplicates, \
         retry only with the same producer id and sequence number",
    )
}

/// The permits that a batch holds for as long as the node has it in memory.
#[derive(Default)]
pub struct BatchMemory {
    _message: BytePermit,
    _events: BytePermit,
}

impl BatchMemory {
    /// `message` is the permit for the request's bytes. `events` covers any excess from the budget for decoded events.
    pub fn new(message: BytePermit, events: BytePermit) -> Self {
        Self { _message: message, _events: events }
    }
}

/// A batch in its shard's queue. It holds its permits until the shard is done with it, even if the client has
/// disconnected.
pub struct QueuedBatch {
    answer: Option<oneshot::Receiver<Result<Ack, Reject>>>,
    held: BatchMemory,
    deadline: Instant,
    sent: SentBatch,
    handed: Option<Handed>,
}

impl QueuedBatch {
    /// Returns the batch's permits for another attempt. Call this only after the shard has replied.
    pub fn give_back(mut self) -> BatchMemory {
        std::mem::take(&mut self.held)
    }
}

/// The durability that a batch needs before it is acknowledged, and the deadline for reaching it.
#[derive(Clone, Copy, Debug)]
pub struct Awaited {
    /// Number of regions that must store the batch, including this one.
    pub regions: u32,
    pub deadline: Instant,
}

/// A valid batch that is not queued yet.
pub struct CheckedBatch {
    pub publish: Publish,
    pub info: BatchInfo,
    pub shard: ShardId,
    pub begun: Instant,
    pub deadline: Instant,
    pub held: BatchMemory,
    /// Number of regions that must store the batch before it is acknowledged.
    pub regions: u32,
    /// False if the node itself publishes the batch.
    pub is_callers: bool,
}

impl CheckedBatch {
    pub fn bytes(&self) -> u32 {
        u32::try_from(self.publish.batch.len()).unwrap_or(u32::MAX)
    }

    /// Returns the record of this batch that is retained until its shard replies.
    pub fn sent(&self, gateway: &Gateway) -> SentBatch {
        let Self { publish, info, begun, regions, .. } = self;
        SentBatch::new(publish.stream, info, &publish.batch, *begun, gateway.traces()).for_regions(*regions)
    }
}

/// The reason why a batch was not queued.
pub(crate) enum NotQueued {
    /// The shard has no leader at the moment. The batch is returned for a retry.
    NoLeader(Box<CheckedBatch>),
    /// The batch was rejected and must not be queued again.
    Refused(ApiError),
}

impl Drop for QueuedBatch {
    fn drop(&mut self) {
        if let Some(answer) = self.answer.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (held, handed) = (std::mem::take(&mut self.held), self.handed.take());
            runtime.spawn(async move {
                if let (Ok(answer), Some(handed)) = (answer.await, handed) {
                    handed.answered(&answer);
                }
                drop(held);
            });
        }
    }
}

/// Converts a request's timeout in milliseconds to a deadline. 0 selects the default.
pub(crate) fn deadline(millis: u64) -> Instant {
    Instant::now() + if millis == 0 { DEADLINE } else { Duration::from_millis(millis.min(3_600_000)) }
}

impl Gateway {
    /// Validates a client's batch and charges it to the client's quotas.
    ///
    /// # Errors
    /// The reason why the batch is rejected.
    pub fn check_publish(
        &self,
        stream: &StreamRow,
        partition: Partition,
        batch: Bytes,
        awaited: Awaited,
        held: BatchMemory,
        sender: Sender,
    ) -> Result<CheckedBatch, ApiError> {
        self.admit_publish(stream, &batch)?;
        self.check_admitted(stream, partition, batch, awaited, held, sender)
    }

    /// Checks that the stream accepts publishes, and charges the batch to the caller's quotas. Call once per batch.
    pub(crate) fn admit_publish(&self, stream: &StreamRow, batch: &[u8]) -> Result<(), ApiError> {
        self.check_ready()?;
        // This applies even if authentication is disabled.
        if stream.tenant == TenantId::SYSTEM {
            let message = format!(
                "cannot publish to system stream {}: only the cluster itself writes to it",
                stream.name
            );
            return Err(ApiError::new(Reason::PermissionDenied, message));
        }
        let payer = self.payer(stream.tenant);
        payer.check_booked()?;
        payer.take(Limit::Ingress, batch.len() as u64);
        payer.take(Limit::Requests, 1);
        Ok(())
    }

    /// Validates a batch that has passed [`Self::admit_publish`], without charging it again.
    pub(crate) fn check_admitted(
        &self,
        stream: &StreamRow,
        partition: Partition,
        batch: Bytes,
        awaited: Awaited,
        held: BatchMemory,
        sender: Sender,
    ) -> Result<CheckedBatch, ApiError> {
        let limits = limits_of(self, stream, sender);
        let (accepted, choice) = match sender {
            Sender::Client(choice) => (accept(batch, &limits), choice),
            Sender::Guest => {
                let is_transactional = BatchView::new(&batch).is_ok_and(|batch| batch.is_transactional());
                if is_transactional && !self.knows_transactions() {
                    // The producer has just got its id from another node, and this node's catalog is behind.
                    return Err(self.not_ready());
                }
                (accept_in_transaction(batch, &limits), None)
            }
        };
        let checked = self.checked(stream, partition, accepted, awaited, held, choice)?;
        Ok(CheckedBatch { is_callers: true, ..checked })
    }

    /// Builds the batch for the marker that ends a transaction.
    ///
    /// # Errors
    /// NO_SUCH_PARTITION.
    pub fn check_marker(
        &self,
        stream: &StreamRow,
        partition: Partition,
        marker: Marker,
        awaited: Awaited,
    ) -> Result<CheckedBatch, ApiError> {
        let (max_timestamp, first) = (
            self.clock().now(),
            Producer { id: marker.producer, epoch: marker.epoch, sequence: Sequence::ZERO },
        );
        let accepted = marker.batch(max_timestamp).map(|batch| {
            let (producer, uncompressed_bytes) = (marker.fences.then_some(first), batch.len() - HEADER_BYTES);
            (batch, BatchInfo { events: 1, producer, max_timestamp, codec: Codec::None, uncompressed_bytes })
        });
        self.checked(stream, partition, accepted, awaited, BatchMemory::default(), None)
    }

    /// Validates a batch that the node itself publishes, which it may do before it serves clients.
    ///
    /// # Errors
    /// The reason why the batch is rejected.
    pub fn check_batch(
        &self,
        stream: &StreamRow,
        partition: Partition,
        batch: Bytes,
        awaited: Awaited,
    ) -> Result<CheckedBatch, ApiError> {
        let accepted = accept(batch, &limits_of(self, stream, Sender::Client(None)));
        self.checked(stream, partition, accepted, awaited, BatchMemory::default(), None)
    }

    fn checked(
        &self,
        stream: &StreamRow,
        partition: Partition,
        accepted: Result<(Bytes, BatchInfo), BatchError>,
        awaited: Awaited,
        held: BatchMemory,
        choice: Option<Choice>,
    ) -> Result<CheckedBatch, ApiError> {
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
        let (batch, info) = accepted.map_err(batch_error)?;
        let publish = Publish {
            // The shard's task numbers its requests itself.
            request: RequestId(0),
            tenant: stream.tenant,
            stream: stream.id,
            partition,
            batch,
            events: info.events,
            producer: info.producer,
            choice,
        };
        let shard = self.host().home_shard_id(publish.stream, publish.partition);
        let Awaited { regions, deadline } = awaited;
        let begun = Instant::now();
        Ok(CheckedBatch { publish, info, shard, begun, deadline, held, regions, is_callers: false })
    }

    /// Queues a batch at its shard's leader. It waits out a short election, so that most clients never notice one.
    ///
    /// # Errors
    /// The batch was not queued, so nothing was stored.
    pub async fn queue_in_time(&self, mut batch: CheckedBatch) -> Result<QueuedBatch, ApiError> {
        let patience = batch.begun + ELECTION_PATIENCE;
        loop {
            match self.queue_now(batch).await {
                Ok(begun) => return Ok(begun),
                Err(NotQueued::Refused(error)) => return Err(error),
                Err(NotQueued::NoLeader(again)) if Instant::now() < patience.min(again.deadline) => {
                    batch = *again
                }
                Err(NotQueued::NoLeader(_)) => {
                    return Err(publish_error(PublishError::Rejected(Reject::NotLeader)));
                }
            }
            tokio::time::sleep(ELECTION_LOOK).await;
        }
    }

    /// Queues a batch at its shard's leader, on any node, without waiting for an election. Calls by one caller stay in
    /// order.
    ///
    /// # Errors
    /// See [`EnqueueError`].
    pub(crate) async fn queue_now(&self, batch: CheckedBatch) -> Result<QueuedBatch, NotQueued> {
        self.check_room(batch.shard).map_err(NotQueued::Refused)?;
        let queued = tokio::time::timeout_at(batch.deadline, self.hand_over(&batch));
        let queued = queued.await.map_err(|_| NotQueued::Refused(queue_full()))?;
        match queued {
            Ok(answer) => {
                let (sent, handed) = (batch.sent(self), count_handed(self, &batch.publish, batch.is_callers));
                let CheckedBatch { deadline, held, .. } = batch;
                Ok(QueuedBatch { answer: Some(answer), held, deadline, sent, handed })
            }
            Err(PublishError::Rejected(Reject::NotLeader)) => Err(NotQueued::NoLeader(Box::new(batch))),
            Err(error) => Err(NotQueued::Refused(publish_error(error))),
        }
    }

    /// Checks that there is disk space for a shard's batches.
    ///
    /// # Errors
    /// DISK_FULL.
    pub fn check_room(&self, shard: ShardId) -> Result<(), ApiError> {
        if !self.region().is_out_of_room(shard) {
            return Ok(());
        }
        let message = "the disk is full on this partition's leader, or on a majority of its replicas; publishing \
         resumes automatically when space is available";
        Err(ApiError::new(Reason::DiskFull, message).retry_after(Duration::from_secs(1)))
    }

    /// The leader of a shard, if it is on this node.
    ///
    /// # Errors
    /// DISK_FULL.
    pub(crate) fn leader_here(&self, shard: ShardId) -> Result<Option<ShardHandle>, ApiError> {
        self.check_room(shard)?;
        match self.region().route(shard) {
            Route::Here(leader) => Ok(Some(leader)),
            Route::There(_) | Route::Nowhere => Ok(None),
        }
    }

    async fn hand_over(
        &self,
        batch: &CheckedBatch,
    ) -> Result<oneshot::Receiver<Result<Ack, Reject>>, PublishError> {
        match self.region().route(batch.shard) {
            Route::Here(leader) => leader.begin_publish(batch.publish.clone()).await,
            Route::There(node) => self.region().forward(node, batch.shard, batch.publish.clone()).await,
            Route::Nowhere => Err(PublishError::Rejected(Reject::NotLeader)),
        }
    }

    /// Waits until a batch is committed and stored in the required number of regions.
    ///
    /// # Errors
    /// The batch was rejected, or its outcome is unknown at the deadline.
    pub async fn finish_publish(&self, mut begun: QueuedBatch) -> Result<v1::PublishedBatch, ApiError> {
        let result = self.outcome(&mut begun).await?;
        self.finish_acknowledged(&begun, result).await
    }

    /// Builds the response from a shard's reply, after waiting for the required number of regions.
    ///
    /// # Errors
    /// The shard rejected the batch.
    pub async fn finish_acknowledged(
        &self,
        begun: &QueuedBatch,
        result: Result<Ack, Reject>,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let (frame, wanted) = (result.as_ref().ok().map(|ack| self.frame_of(ack)), begun.sent.regions);
        let mut published = self.published(result, &begun.sent)?;
        if let (Some(frame), Some(first)) = (frame.filter(|_| wanted > 1), &mut published.first) {
            self.until_in_regions(frame, wanted, begun.deadline).await;
            self.place_regions(first, frame, wanted);
        }
        Ok(published)
    }

    /// Waits for the shard's reply to a batch.
    ///
    /// # Errors
    /// The deadline passed or the shard stopped, so the outcome is unknown.
    pub async fn outcome(&self, begun: &mut QueuedBatch) -> Result<Result<Ack, Reject>, ApiError> {
        let stopped = || publish_error(PublishError::Stopped);
        let answer = begun.answer.as_mut().ok_or_else(stopped)?;
        let answer = tokio::time::timeout_at(begun.deadline, answer).await.map_err(|_| not_in_time())?;
        begun.answer = None;
        if let (Ok(answer), Some(handed)) = (&answer, begun.handed.take()) {
            handed.answered(answer);
        }
        answer.map_err(|_| stopped())
    }

    /// Builds the response from a shard's reply, and updates the publish metrics.
    ///
    /// # Errors
    /// The shard rejected the batch.
    pub(crate) fn published(
        &self,
        result: Result<Ack, Reject>,
        sent: &SentBatch,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let ack = result.map_err(|reject| self.rejected(reject, sent.stream))?;
        let metrics = self.metrics();
        sent.acknowledged(&ack, metrics, self.traces());
        if ack.duplicate {
            metrics.duplicate_batches.inc();
        } else {
            let (events, bytes) = (u64::from(sent.events), sent.bytes as u64);
            metrics.published_events.inc_by(events);
            metrics.published_bytes.inc_by(bytes);
            self.stream_counts().of(sent.stream).published(events, bytes);
        }
        Ok(v1::PublishedBatch {
            first: Some(v1::Position {
                lane: Some(ack.lane.into()),
                offset: ack.base_offset.0,
                hlc: ack.hlc.0,
                regions: self.durable_in(self.frame_of(&ack)),
                missing_regions: 0,
            }),
            events: sent.events,
            duplicate: ack.duplicate,
        })
    }

    /// Converts a shard's rejection to an API error. It explains if the producer's session ended because the stream was
    /// deleted and recreated.
    fn rejected(&self, reject: Reject, stream: StreamId) -> ApiError {
        let is_unknown = matches!(reject, Reject::ProducerExpired);
        let mut error = publish_error(reject.into());
        let state = self.catalog().state();
        let row = state.stream(stream).filter(|_| is_unknown);
        if let Some((row, before)) = row.and_then(|row| Some((row, state.deleted_namesakes(row).next()?))) {
            let name = &row.name;
            error.message = format!(
                "stream {name} was deleted and created again (old id {before}, new id {}), so the \
                 producer session has ended; call InitProducer to start a new session",
                row.id
            );
            error = error.with("stream_id", row.id);
        }
        error
    }
}

/// Converts a batch validation error to an API error.
pub fn batch_error(error: BatchError) -> ApiError {
    let reason = match &error {
        BatchError::TooLarge { .. } | BatchError::Uncompressed { .. } | BatchError::TooManyEvents { .. } => {
            Reason::BatchTooLarge
        }
        BatchError::EventTooLarge { .. } => Reason::EventTooLarge,
        _ => Reason::BadBatch,
    };
    ApiError::new(reason, error.to_string())
}

pub(crate) fn publish_error(error: PublishError) -> ApiError {
    let message = error.to_string();
    match error {
        PublishError::Stopped => ApiError::new(Reason::NotReady, message).retry_after(RETRY_SOON),
        PublishError::Rejected(reject) => match reject {
            Reject::NotLeader => ApiError::new(Reason::NotLeader, message).retry_after(RETRY_SOON),
            Reject::ProducerFenced { current, .. } => {
                ApiError::new(Reason::ProducerFenced, message).with("epoch", current)
            }
            Reject::ProducerExpired => ApiError::new(Reason::ProducerExpired, message),
            Reject::OutOfSequence { expected, .. } => {
                ApiError::new(Reason::OutOfSequence, message).with("expected", expected)
            }
            Reject::PartitionsChanged { partitions, .. } => {
                ApiError::new(Reason::PartitionsChanged, message).with("partitions", partitions)
            }
            Reject::Damaged => ApiError::new(Reason::Damaged, message),
        },
    }
}
