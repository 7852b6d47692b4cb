//! Completes a Kafka transaction after the decision to commit or abort. Writes markers to the transaction's lanes and,
//! for a commit, applies its consumer group offsets. Each step is idempotent and is retried until it succeeds.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use meridian_batch::TransactionMarker;
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::{TransactionKey, positions_to_part};
use meridian_gateway::publish::durability::FramePosition;
use meridian_metadata::catalog::Catalog;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, Lane, Offset, Partition, ProducerEpoch, ProducerId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use v1::ask_group_request::Ask;
use v1::stored_transaction::State;

use super::journal::required_regions;
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::runtime::row_writer::CommitError;
use meridian_gateway::publish::batch::AckPolicy;

/// Maximum number of lanes and groups that are updated concurrently.
const MAX_CONCURRENT_WRITES: usize = 256;
const MARKER_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// The number of failed attempts to complete a transaction after which a warning is logged. The number is high enough
/// that a leader election causes no warning.
const COMPLETION_FAILURES_BEFORE_WARNING: u32 = 25;

impl GroupManager {
    /// Completes a transaction whose outcome (commit or abort) is decided. If this node loses leadership, the next
    /// coordinator continues the work. `key` is `None` if no transactional id owns the transaction.
    pub(super) fn complete_transaction(
        self,
        coordinator: Arc<Coordinator>,
        key: Option<TransactionKey>,
        transaction: v1::StoredTransaction,
    ) -> BoxFuture<'static, ()> {
        async move {
            let result = tokio::select! {
                () = self.wait_until_draining() => return,
                result = self.apply_transaction_outcome(&coordinator, key.as_ref().map(|key| key.0), &transaction) => result,
            };
            if let (Ok(()), Some(key), Some(table)) = (result, key, coordinator.transactions.get()) {
                self.update_transactions(&coordinator, table, |table, now| table.on_completed(key, now));
                coordinator.transaction_ended.send_replace(());
            }
        }
        .boxed()
    }

    async fn apply_transaction_outcome(
        &self,
        coordinator: &Coordinator,
        tenant: Option<TenantId>,
        transaction: &v1::StoredTransaction,
    ) -> Result<(), CommitError> {
        // Wait until the commit or abort decision is persisted, because until then a new coordinator could decide
        // differently.
        let decision_ticket = coordinator.row_writer.last_queued_ticket();
        while let Err(error) = coordinator.row_writer.wait_committed(decision_ticket).await {
            if error == CommitError::NotLeader {
                return Err(error);
            }
        }
        let producer = transaction.producer.unwrap_or_default();
        let marker = TransactionMarker {
            producer: ProducerId(producer.id),
            epoch: ProducerEpoch(i16::try_from(producer.epoch).unwrap_or(i16::MAX)),
            is_committed: transaction.state() == State::Committing,
            transaction_number: transaction.number,
            fences_previous_epoch: transaction.fences,
        };
        let marker_frames = &Mutex::new(Vec::new());
        let mut writes: Vec<BoxFuture<'_, Result<(), CommitError>>> = Vec::new();
        for lane in &transaction.lanes {
            let write_lane_marker = move || async move {
                let frame = self
                    .write_transaction_marker(StreamId(lane.stream_id), Partition(lane.partition), marker)
                    .await?;
                marker_frames.lock().extend(frame.map(|frame| (lane.stream_id, frame)));
                Ok(())
            };
            writes.push(retry_until_done(coordinator, &transaction.id, write_lane_marker).boxed());
        }
        if let Some(tenant) = tenant.filter(|_| marker.is_committed) {
            for positions in &transaction.positions {
                writes.push(
                    retry_until_done(coordinator, &transaction.id, move || {
                        self.commit_group_positions(tenant, positions)
                    })
                    .boxed(),
                );
            }
        }
        let results: Vec<_> =
            futures::stream::iter(writes).buffer_unordered(MAX_CONCURRENT_WRITES).collect().await;
        results.into_iter().collect::<Result<(), _>>()?;
        // Only a forced move consults the journal. Otherwise, other regions learn of a commit from its markers.
        let frames = std::mem::take(&mut *marker_frames.lock());
        for (stream, frame) in frames {
            if marker.is_committed && !NodeMutant::CommitWithoutMajority.is_enabled() {
                retry_until_done(coordinator, &transaction.id, || self.wait_until_mirrored(stream, frame))
                    .await?;
            }
        }
        Ok(())
    }

    async fn wait_until_mirrored(&self, stream: u64, frame: FramePosition) -> Result<(), ApiError> {
        let regions = required_regions(&self.catalog().state(), [stream].into_iter());
        self.gateway().wait_for_regions(frame, regions, Instant::now() + MARKER_WRITE_TIMEOUT).await;
        if self.gateway().regions_storing_frame(frame).len() < regions as usize {
            return Err(unconfirmed_commit_error());
        }
        Ok(())
    }

    async fn write_transaction_marker(
        &self,
        stream: StreamId,
        partition: Partition,
        marker: TransactionMarker,
    ) -> Result<Option<FramePosition>, ApiError> {
        let (state, gateway) = (self.catalog().state(), self.gateway());
        let Some(row) = state.stream(stream) else {
            return self.check_knows_stream(&state, stream).map(|()| None);
        };
        let ack_policy = AckPolicy { min_regions: 1, deadline: Instant::now() + MARKER_WRITE_TIMEOUT };
        let write = |marker| async move {
            let mut queued = gateway
                .enqueue_batch(gateway.build_transaction_marker_batch(row, partition, marker, ack_policy)?)
                .await?;
            let result = gateway.wait_for_ack(&mut queued).await?;
            let frame = result.as_ref().ok().map(|ack| gateway.frame_position(ack));
            gateway.finish_acknowledged_publish(&queued, result).await.map(|_| frame)
        };
        match write(marker).await {
            // The lane already has this producer epoch or a later one, so it rejected the marker that fences the
            // previous epoch. End the lane's open transaction with a non-fencing marker instead.
            Err(error)
                if marker.fences_previous_epoch
                    && matches!(error.reason, Reason::ProducerFenced | Reason::OutOfSequence) =>
            {
                write(TransactionMarker { fences_previous_epoch: false, ..marker }).await
            }
            written => written,
        }
    }

    async fn commit_group_positions(
        &self,
        tenant: TenantId,
        positions: &v1::TransactionPositions,
    ) -> Result<(), ApiError> {
        let Some(stream) = positions.lanes.first().and_then(|first| Some(StreamId(first.lane?.stream_id)))
        else {
            return Ok(());
        };
        let (catalog, id) =
            (self.catalog().state(), GroupId { tenant, name: positions.group.clone(), stream });
        if catalog.stream(stream).is_none() {
            return self.check_knows_stream(&catalog, stream);
        }
        if positions.commit.is_some() {
            return self
                .call_coordinator(&id, Vec::new(), Ask::JournalledCommit(positions_to_part(positions)))
                .await
                .map(drop);
        }
        let (mut cursor, mut notes) = (Cursor::start(stream), Vec::new());
        for v1::CommittedLane { lane, next, note, .. } in &positions.lanes {
            let Some(Ok(Lane { origin, partition, .. })) = lane.as_ref().map(Lane::try_from) else {
                continue;
            };
            cursor.set(origin, partition, Offset(*next));
            notes.extend((!note.is_empty()).then(|| v1::LaneNote { lane: *lane, note: note.clone() }));
        }
        let commit =
            v1::CommitRequest { cursor: cursor.to_bytes().into(), notes, ..v1::CommitRequest::default() };
        self.call_coordinator(&id, Vec::new(), Ask::CommitOfTransaction(commit)).await.map(drop)
    }

    /// # Errors
    /// NOT_READY unless the stream exists or is known to be deleted, because this node may not have applied its creation.
    pub(super) fn check_knows_stream(&self, catalog: &Catalog, stream: StreamId) -> Result<(), ApiError> {
        if catalog.stream(stream).is_some() || catalog.is_stream_deleted(stream) {
            Ok(())
        } else {
            Err(self.not_ready_error())
        }
    }
}

pub(super) fn unconfirmed_commit_error() -> ApiError {
    let message = "the commit is not confirmed yet, because fewer regions store it than its streams require; repeat it, and check `meridian lag`";
    ApiError::new(Reason::DeadlineExceeded, message)
}

async fn retry_until_done<F: Future<Output = Result<(), ApiError>>>(
    coordinator: &Coordinator,
    id: &str,
    write: impl Fn() -> F,
) -> Result<(), CommitError> {
    for attempt in 1_u32.. {
        if coordinator.is_deposed_or_failed() {
            break;
        }
        let Err(error) = write().await else { return Ok(()) };
        if attempt == COMPLETION_FAILURES_BEFORE_WARNING {
            tracing::warn!(transactional_id = id, %error, "failed to end a transaction; readers are blocked until a retry succeeds");
        }
        sleep(RETRY_BACKOFF).await;
    }
    Err(CommitError::NotLeader)
}
