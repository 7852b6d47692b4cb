//! Completes a decided transaction: writes markers to its lanes and commits its groups' positions. Each step is
//! idempotent and is retried until it succeeds.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use meridian_batch::Marker;
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::Key;
use meridian_types::{Cursor, Lane, Offset, Partition, ProducerEpoch, ProducerId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep};
use v1::ask_group_request::Ask;
use v1::stored_transaction::State;

use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::runtime::keeper::NotKept;
use meridian_gateway::publish::batch::Awaited;

/// Maximum number of lanes and groups that are updated concurrently.
const AT_ONCE: usize = 256;
const STORED_WITHIN: Duration = Duration::from_secs(5);
const AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Failed attempts before a warning is logged. An election causes fewer.
const TOLD_AFTER: u32 = 25;

impl GroupManager {
    /// Completes a decided transaction. If leadership is lost, the next coordinator continues. `key` is `None` if no
    /// transactional id owns the transaction.
    pub(super) fn end_transaction(
        self,
        coordinator: Arc<Coordinator>,
        key: Option<Key>,
        decided: v1::StoredTransaction,
    ) -> BoxFuture<'static, ()> {
        async move {
            let told = tokio::select! {
                () = self.until_draining() => return,
                told = self.tell_all(&coordinator, key.as_ref().map(|key| key.0), &decided) => told,
            };
            if let (Ok(()), Some(key), Some(table)) = (told, key, coordinator.transactions.get()) {
                self.change_transactions(&coordinator, table, |table, now| table.ended(key, now));
                coordinator.transaction_ends.send_replace(());
            }
        }
        .boxed()
    }

    async fn tell_all(
        &self,
        coordinator: &Coordinator,
        tenant: Option<TenantId>,
        decided: &v1::StoredTransaction,
    ) -> Result<(), NotKept> {
        // Until the decision is persisted, the next coordinator could decide differently.
        let ticket = coordinator.keeper.last();
        while let Err(why) = coordinator.keeper.until_kept(ticket).await {
            if why == NotKept::Over {
                return Err(why);
            }
        }
        let producer = decided.producer.unwrap_or_default();
        let marker = Marker {
            producer: ProducerId(producer.id),
            epoch: ProducerEpoch(i16::try_from(producer.epoch).unwrap_or(i16::MAX)),
            is_committed: decided.state() == State::Committing,
            number: decided.number,
            fences: decided.fences,
        };
        let mut all: Vec<BoxFuture<'_, Result<(), NotKept>>> = Vec::new();
        for lane in &decided.lanes {
            let tell = move || self.mark(StreamId(lane.stream_id), Partition(lane.partition), marker);
            all.push(until_done(coordinator, &decided.id, tell).boxed());
        }
        if let Some(tenant) = tenant.filter(|_| marker.is_committed) {
            for positions in &decided.positions {
                all.push(
                    until_done(coordinator, &decided.id, move || self.move_group(tenant, positions)).boxed(),
                );
            }
        }
        let told: Vec<_> = futures::stream::iter(all).buffer_unordered(AT_ONCE).collect().await;
        told.into_iter().collect()
    }

    async fn mark(&self, stream: StreamId, partition: Partition, marker: Marker) -> Result<(), ApiError> {
        let state = self.catalog().state();
        let Some(row) = state.stream(stream) else { return self.unless_deleted(stream) };
        let awaited = Awaited { regions: row.settings.min_regions, deadline: Instant::now() + STORED_WITHIN };
        let queued = self
            .gateway()
            .queue_in_time(self.gateway().check_marker(row, partition, marker, awaited)?)
            .await?;
        match self.gateway().finish_publish(queued).await {
            // The lane already has this epoch or a later one. Its open transaction must still be ended.
            Err(error)
                if marker.fences
                    && matches!(error.reason, Reason::ProducerFenced | Reason::OutOfSequence) =>
            {
                let plain = self.gateway().check_marker(
                    row,
                    partition,
                    Marker { fences: false, ..marker },
                    awaited,
                )?;
                self.gateway().finish_publish(self.gateway().queue_in_time(plain).await?).await.map(drop)
            }
            published => published.map(drop),
        }
    }

    async fn move_group(
        &self,
        tenant: TenantId,
        positions: &v1::TransactionPositions,
    ) -> Result<(), ApiError> {
        let Some(stream) = positions.lanes.first().and_then(|first| Some(StreamId(first.lane?.stream_id)))
        else {
            return Ok(());
        };
        if self.catalog().state().stream(stream).is_none() {
            return self.unless_deleted(stream);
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
        let id = GroupId { tenant, name: positions.group.clone(), stream };
        self.ask_group(&id, Vec::new(), Ask::CommitOfTransaction(commit)).await.map(drop)
    }

    /// Succeeds if the unknown stream was deleted and so needs no update. Otherwise it may be new and not yet in this
    /// node's catalog.
    fn unless_deleted(&self, stream: StreamId) -> Result<(), ApiError> {
        if self.catalog().state().is_deleted(stream) { Ok(()) } else { Err(self.not_ready()) }
    }
}

async fn until_done<F: Future<Output = Result<(), ApiError>>>(
    coordinator: &Coordinator,
    id: &str,
    tell: impl Fn() -> F,
) -> Result<(), NotKept> {
    for tries in 1_u32.. {
        if coordinator.is_over() {
            break;
        }
        let Err(error) = tell().await else { return Ok(()) };
        if tries == TOLD_AFTER {
            tracing::warn!(transactional_id = id, %error, "failed to end a transaction; readers are blocked until a retry succeeds");
        }
        sleep(AGAIN_AFTER).await;
    }
    Err(NotKept::Over)
}
