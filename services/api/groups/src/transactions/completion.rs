//! Completes a Kafka transaction after the decision to commit or abort. Writes markers to the transaction's lanes and,
//! for a commit, applies its consumer group offsets. Each step is idempotent and is retried until it succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::{FutureExt as _, StreamExt as _};
use meridian_batch::TransactionMarker;
use meridian_coordination::group::CurrentTime;
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::adoption::CompletionStage;
use meridian_coordination::transactions::{TransactionKey, TransactionTable, positions_to_part};
use meridian_gateway::publish::durability::FramePosition;
use meridian_metadata::catalog::Catalog;
use meridian_reads::confirmation::confirm_rows;
use meridian_storage::index::bounded_transaction_number;
use meridian_types::mutant::NodeMutant;
use meridian_types::{
    Cursor, Lane, Offset, Partition, ProducerEpoch, ProducerId, ShardId, StreamId, TenantId,
};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use v1::ask_group_request::Ask;
use v1::stored_transaction::State;

use super::journal::required_regions;
use super::markers::{MARKER_WRITE_TIMEOUT, MAX_CONCURRENT_WRITES, write_marker};
use super::role::{Role, coordinator_id};
use crate::domain::{confirm_queued_rows, wait_for_catalog};
use crate::errors::commit_error_to_api;
use crate::manager::GroupManager;
use crate::routing::build_coordinator_request;
use crate::runtime::coordinator::Coordinator;

const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// The number of failed attempts to complete a transaction after which a warning is logged. The number is high enough
/// that a leader election causes no warning.
const COMPLETION_FAILURES_BEFORE_WARNING: u32 = 25;

/// The coordinator was deposed, its role or its table has changed, a shard was restored, or a stream has moved.
struct Interrupted;

/// An attempt to complete a transaction in one role.
struct Completion<'a> {
    manager: &'a GroupManager,
    coordinator: &'a Arc<Coordinator>,
    table: &'a Mutex<TransactionTable>,
    /// The id is empty if no transactional id owns the transaction.
    key: &'a TransactionKey,
    transaction: &'a v1::StoredTransaction,
    /// The table's revision at the decision. A table that replaces it starts its own completions.
    revision: u64,
    role: Role,
    /// A later restore may lose the markers that this attempt has written.
    last_shard_restore: u32,
    /// A stream's move can retire the shard in which this attempt waits for a marker to be mirrored.
    generations: Vec<u32>,
}

fn generations_of(catalog: &Catalog, transaction: &v1::StoredTransaction) -> Vec<u32> {
    let generation =
        |lane: &v1::Lane| catalog.stream(StreamId(lane.stream_id)).map_or(0, |row| row.generation());
    transaction.lanes.iter().map(generation).collect()
}

/// Completes a transaction whose outcome (commit or abort) is decided. If this node loses leadership, or the tenant's
/// home moves, the next coordinator continues the work.
pub(super) fn complete_transaction(
    manager: GroupManager,
    coordinator: Arc<Coordinator>,
    key: TransactionKey,
    transaction: v1::StoredTransaction,
    revision: u64,
) -> BoxFuture<'static, ()> {
    async move {
        let (manager, coordinator, key, transaction) = (&manager, &coordinator, &key, &transaction);
        let Some(table) = coordinator.transactions.get() else { return };
        let attempts = async {
            loop {
                let role = Role::of(manager, coordinator, &table.lock(), key.0);
                let last_shard_restore = manager.catalog().state().restores().last_shard_restore();
                let completion = Completion {
                    manager,
                    coordinator,
                    table,
                    key,
                    transaction,
                    revision,
                    role,
                    last_shard_restore,
                    generations: generations_of(&manager.catalog().state(), transaction),
                };
                if role == Role::Outdated
                    || completion.is_replaced()
                    || (role.is_active() && Box::pin(completion.run()).await.is_ok())
                {
                    return;
                }
                sleep(RETRY_BACKOFF).await;
            }
        };
        tokio::select! {
            () = manager.wait_until_draining() => {}
            () = attempts => {}
        }
    }
    .boxed()
}

impl Completion<'_> {
    async fn run(&self) -> Result<(), Interrupted> {
        let ends = self.retry(|| self.wait_until_decision_is_final()).await?;
        let (markers, offsets) = tokio::join!(self.end_in_lanes(&ends), self.commit_offsets());
        markers.and(offsets)?;
        if self.was_shard_restored() {
            return Err(Interrupted);
        }
        self.update_table(|table, now| {
            table.on_completed(self.key.clone(), self.role != Role::Regional, now)
        });
        Ok(())
    }

    fn is_commit(&self) -> bool {
        self.transaction.state() == State::Committing
    }

    fn local_lanes(&self) -> Vec<Lane> {
        let origin = self.manager.shard_host().local_origin();
        let lanes = self.transaction.lanes.iter();
        lanes
            .map(|lane| Lane {
                stream: StreamId(lane.stream_id),
                partition: Partition(lane.partition),
                origin,
            })
            .collect()
    }

    /// Waits until no other coordinator can decide differently. In a domain, returns the ends that bound the markers,
    /// because a lane cannot recognise a delayed marker of a transaction that another home has completed.
    async fn wait_until_decision_is_final(&self) -> Result<BTreeMap<Lane, Offset>, ApiError> {
        let (manager, tenant, mut ends) = (self.manager, self.key.0, BTreeMap::new());
        if self.role == Role::Regional {
            let writer = &self.coordinator.row_writer;
            writer.wait_committed(writer.last_queued_ticket()).await.map_err(commit_error_to_api)?;
            return Ok(ends);
        }
        let catalog = manager.catalog().state();
        let mut shards: BTreeMap<StreamId, BTreeSet<ShardId>> = BTreeMap::new();
        for lane in self.local_lanes() {
            manager.check_knows_stream(&catalog, lane.stream)?;
            let Some(row) = catalog.stream(lane.stream) else { continue };
            if lane.partition.0 >= row.settings.partitions {
                return Err(manager.not_ready_error());
            }
            shards.entry(lane.stream).or_default().extend(catalog.shard_of(lane));
            ends.insert(lane, Offset::ZERO);
        }
        let mut queries = Vec::new();
        for (stream, shards) in shards {
            queries.push(manager.reads().leader_confirmed_extents(stream, shards));
        }
        let extents = try_join_all(queries).await?;
        ends.extend(extents.iter().flatten().map(|extent| (extent.lane, extent.end_offset)));
        // This proves that no successor had begun the producer's next transaction before these ends.
        self.update_table(|table, _| table.rewrite_version(tenant));
        confirm_queued_rows(manager, self.coordinator, &coordinator_id(tenant), self.role.term()).await?;
        Ok(ends)
    }

    async fn end_in_lanes(&self, ends: &BTreeMap<Lane, Offset>) -> Result<(), Interrupted> {
        let (manager, producer) = (self.manager, self.transaction.producer.unwrap_or_default());
        let mut writes = Vec::new();
        for lane in self.local_lanes() {
            let marker = TransactionMarker {
                producer: ProducerId(producer.id),
                epoch: ProducerEpoch(i16::try_from(producer.epoch).unwrap_or(i16::MAX)),
                is_committed: self.is_commit(),
                transaction_number: ends
                    .get(&lane)
                    .copied()
                    .map_or(self.transaction.number, bounded_transaction_number),
                fences_previous_epoch: self.transaction.fences,
            };
            let write = move || async move {
                write_marker(manager, lane, marker)
                    .await
                    .map(|frame| frame.map(|frame| (lane.stream.0, frame)))
            };
            writes.push(self.retry(write).boxed());
        }
        let frames: Vec<(u64, FramePosition)> = run_all(writes).await?.into_iter().flatten().collect();
        self.set_stage(CompletionStage::Marked);
        // Only a forced move consults the journal. Otherwise, other regions learn of a commit from its markers.
        if self.is_commit() && !NodeMutant::CommitWithoutMajority.is_enabled() {
            for &(stream, frame) in &frames {
                self.retry(|| manager.wait_until_mirrored(stream, frame)).await?;
            }
        }
        let Some(term) = self.role.term() else { return Ok(()) };
        if !self.is_undecided_in_catalog() {
            self.set_stage(CompletionStage::Readable);
        }
        for (_, FramePosition { shard, seq, .. }) in frames {
            let confirm = move || async move {
                let deadline = Instant::now() + MARKER_WRITE_TIMEOUT;
                confirm_rows(manager, self.key.0, term, (shard, seq), deadline).await.map_err(ApiError::from)
            };
            self.retry(confirm).await?;
        }
        // The markers come first, because an outcome covers only the batches before the cut. A returning home has later ones
        // in the same lane.
        if self.is_undecided_in_catalog() {
            self.set_stage(CompletionStage::AwaitsCatalog);
            self.retry(|| self.wait_until_outcome_recorded()).await?;
        }
        Ok(())
    }

    /// Whether the transaction was open at a cut, and readers still wait for its outcome.
    fn is_undecided_in_catalog(&self) -> bool {
        let (catalog, producer) =
            (self.manager.catalog().state(), self.transaction.producer.unwrap_or_default());
        let mut lanes = catalog.homes().cut_lanes().undecided(self.key.0);
        lanes.any(|(_, row)| row.undecided.contains(&producer.id))
    }

    async fn wait_until_outcome_recorded(&self) -> Result<(), ApiError> {
        let recorded = wait_for_catalog(self.manager, || !self.is_undecided_in_catalog());
        let _ = timeout(MARKER_WRITE_TIMEOUT, recorded).await;
        if self.is_undecided_in_catalog() {
            return Err(ApiError::new(
                Reason::NotReady,
                "the catalog has not recorded the transaction's outcome",
            ));
        }
        Ok(())
    }

    async fn commit_offsets(&self) -> Result<(), Interrupted> {
        let mut writes = Vec::new();
        for positions in self.transaction.positions.iter().filter(|_| self.is_commit()) {
            let commit = move || {
                self.manager.commit_group_positions(
                    self.key.0,
                    positions,
                    self.role.term(),
                    self.coordinator.epoch.0,
                )
            };
            writes.push(self.retry(commit).boxed());
        }
        run_all(writes).await.map(drop)
    }

    fn set_stage(&self, stage: CompletionStage) {
        self.update_table(|table, _| table.set_stage(self.key.clone(), stage));
    }

    fn update_table(&self, change: impl FnOnce(&mut TransactionTable, CurrentTime)) {
        self.manager.update_transactions(self.coordinator, self.table, |table, now| {
            if table.version(self.key.0).revision == self.revision {
                change(table, now);
            }
        });
        self.coordinator.transaction_ended.send_replace(());
    }

    fn is_replaced(&self) -> bool {
        self.coordinator.is_deposed_or_failed()
            || self.table.lock().version(self.key.0).revision != self.revision
    }

    fn was_shard_restored(&self) -> bool {
        self.manager.catalog().state().restores().last_shard_restore() != self.last_shard_restore
    }

    fn is_interrupted(&self) -> bool {
        self.is_replaced()
            || self.was_shard_restored()
            || Role::of(self.manager, self.coordinator, &self.table.lock(), self.key.0) != self.role
    }

    async fn retry<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, Interrupted> {
        for attempt in 1_u32.. {
            if self.is_interrupted() {
                break;
            }
            match step().await {
                Ok(result) => return Ok(result),
                Err(_)
                    if generations_of(&self.manager.catalog().state(), self.transaction)
                        != self.generations =>
                {
                    break;
                }
                Err(error) if attempt == COMPLETION_FAILURES_BEFORE_WARNING => {
                    tracing::warn!(transactional_id = self.key.1.as_str(), %error, "failed to end a transaction; readers are blocked until a retry succeeds");
                }
                Err(_) => {}
            }
            sleep(RETRY_BACKOFF).await;
        }
        Err(Interrupted)
    }
}

async fn run_all<T>(writes: Vec<BoxFuture<'_, Result<T, Interrupted>>>) -> Result<Vec<T>, Interrupted> {
    let results: Vec<_> =
        futures::stream::iter(writes).buffer_unordered(MAX_CONCURRENT_WRITES).collect().await;
    results.into_iter().collect()
}

impl GroupManager {
    async fn wait_until_mirrored(&self, stream: u64, frame: FramePosition) -> Result<(), ApiError> {
        let regions = required_regions(&self.catalog().state(), [stream].into_iter());
        self.gateway().wait_for_regions(frame, regions, Instant::now() + MARKER_WRITE_TIMEOUT).await;
        if self.gateway().regions_storing_frame(frame).len() < regions as usize {
            return Err(unconfirmed_commit_error());
        }
        Ok(())
    }

    async fn commit_group_positions(
        &self,
        tenant: TenantId,
        positions: &v1::TransactionPositions,
        term: Option<u64>,
        transaction_leader_epoch: u32,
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
        let send = |operation| {
            let request = v1::AskGroupRequest {
                transaction_term: term,
                transaction_leader_epoch,
                transaction_move_count: Some(catalog.tenant_move_count(tenant)),
                ..build_coordinator_request(&id, operation)
            };
            Box::pin(self.send_to_coordinator(&id, request))
        };
        if positions.commit.is_some() {
            return send(Ask::JournalledCommit(positions_to_part(positions))).await.map(drop);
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
        send(Ask::CommitOfTransaction(commit)).await.map(drop)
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
