//! The transaction coordinator, which runs on the leader of the shard that stores a tenant's transactions.
//!
//! A response is sent only after the state that it reports is persisted. A transaction's outcome is final once its
//! state row records the outcome. From then on, whichever node leads the shard applies the outcome to the transaction's
//! lanes and groups.

mod adoption;
mod completion;
pub mod cut;
pub mod drain;
pub mod journal;
mod lost_home;
mod markers;
pub mod monitor;
mod role;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::commit_journal::JOURNAL_KEY_PREFIX;
use meridian_coordination::group::CurrentTime;
use meridian_coordination::stored::GroupId;
use meridian_coordination::tenant_move::row_owner;
use meridian_coordination::transactions::adoption::{CompletionStage, MAX_TRANSACTION_LANES_PER_DOMAIN};
use meridian_coordination::transactions::{TRANSACTION_KEY_PREFIX, TransactionTable};
use meridian_metadata::catalog::{Catalog, FeatureLevel};
use meridian_storage::partition_barrier::{BarrierRowKind, parse_barrier_key};
use meridian_types::{StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::time::Instant;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::stored_transaction::State;
use v1::transaction_request::Ask as Operation;
use v1::transaction_response::Refusal;

use self::completion::{complete_transaction, unconfirmed_commit_error};
use self::cut::check_streams_move_with_domain;
use self::journal::{
    check_groups_have_not_moved, check_not_aborted_by_home_move, couple_streams, describe_commit,
    required_regions, settle_waiting_commit, spans_planned_move,
};
use self::role::{Role, coordinator_id};
use super::errors::{commit_error_to_api, home_unavailable_error};
use super::group_service::unexpected_response_error;
use super::lookup::wait_until_commits_applied;
use crate::content_keys::encrypt_notes;
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::runtime::row_writer::WriteTicket;
use crate::tenant_fence::{load_tenant_fences, tenant_moving_error};

pub(crate) use self::adoption::has_home_adopted;

/// Maximum time that a response waits for a transaction to complete in all lanes and groups. Waiting lets the producer
/// read its own events and start the next transaction as soon as the response arrives.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a commit waits for a backup's cut, before the client is told to repeat it.
const MAX_HOLD_WAIT: Duration = Duration::from_secs(2);
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Whether a commit's markers must be stored before it is confirmed, because a lane's shard may be lost.
fn must_await_markers(catalog: &Catalog, tenant: TenantId) -> bool {
    catalog.has_feature_level(FeatureLevel::V0_4)
        && catalog.homes().domain(tenant).is_none_or(|domain| domain.guaranteed_copies < 2)
}

fn last_loss(catalog: &Catalog, coordinator: &Coordinator, tenant: TenantId) -> u32 {
    catalog.restores().last_loss(tenant, |shard| shard.origin == coordinator.shard_leader.id.origin)
}

/// Returns the current terms of the home streams among `lanes`.
fn home_terms(catalog: &Catalog, lanes: &[v1::Lane]) -> BTreeMap<u64, u32> {
    let term_of =
        |lane: &v1::Lane| Some((lane.stream_id, catalog.homes().get(StreamId(lane.stream_id))?.term.into()));
    lanes.iter().filter_map(term_of).collect()
}

impl GroupManager {
    /// Sends a request to the coordinator of a tenant's transactions.
    pub async fn call_transaction_coordinator(
        &self,
        tenant: TenantId,
        mut request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        if let Some(Operation::Add(add)) = &mut request.ask {
            for positions in &mut add.positions {
                let Some(lane) = positions.lanes.first().and_then(|first| first.lane) else { continue };
                let id = GroupId { tenant, name: positions.group.clone(), stream: StreamId(lane.stream_id) };
                let notes: Vec<&mut String> =
                    positions.lanes.iter_mut().map(|position| &mut position.note).collect();
                encrypt_notes(self, &id, notes).await?;
            }
        }
        match self.call_coordinator(&coordinator_id(tenant), Vec::new(), Ask::Transaction(request)).await? {
            Answer::Transaction(response) => Ok(response),
            other => Err(unexpected_response_error(&other)),
        }
    }

    /// Handles a request as the transaction coordinator.
    pub(crate) async fn handle_transaction_request(
        &self,
        coordinator: &Arc<Coordinator>,
        tenant: TenantId,
        request: &v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        let (transactions, key) = (self.load_transactions(coordinator).await?, (tenant, request.id.clone()));
        let is_commit = request.ask == Some(Operation::Commit(true));
        let is_held = || {
            // The retry of a decided commit must not wait, because the hold waits for that commit.
            let table = transactions.lock();
            table.are_commits_held(tenant, self.now().instant)
                && table.get(&key).is_some_and(|stored| stored.state() == State::Open)
        };
        let arrived_at = Instant::now();
        while is_commit && is_held() && arrived_at.elapsed() < MAX_HOLD_WAIT {
            tokio::time::sleep(HOLD_POLL_INTERVAL).await;
        }
        let role = Role::of(self, coordinator, &transactions.lock(), tenant);
        if !role.is_active() {
            // Consumers need not wait until this region has emptied the table of a deleted domain.
            let catalog = self.catalog().state();
            let last_cut = catalog.homes().cut_lanes().last_cut(tenant).filter(|_| role == Role::Outdated);
            if matches!(request.ask, Some(Operation::MovingGroup(_)))
                && last_cut.is_some_and(|cut| cut.domain.home != self.shard_host().local_origin())
            {
                return Ok(v1::TransactionResponse::default());
            }
            return Err(home_unavailable_error());
        }
        if matches!(request.ask, Some(Operation::Init(_))) {
            transactions.lock().release_id_if_owner_invalid(&key, |owner| {
                self.catalog().state().can_publish_in_tenant(owner, tenant)
            });
        }
        let (catalog, mut request) = (self.catalog().state(), request.clone());
        let local: Option<v1::Origin> = Some(self.shard_host().local_origin().into());
        request.stamp = request.stamp.filter(|_| role != Role::Regional);
        match &mut request.ask {
            Some(Operation::Add(add)) => {
                if let Some(domain) = catalog.homes().domain(tenant) {
                    check_streams_move_with_domain(&catalog, domain, &key.1, &add.lanes, &add.positions)?;
                    add.lanes.iter_mut().for_each(|lane| lane.origin = local);
                }
                add.home_terms = home_terms(&catalog, &add.lanes);
            }
            Some(Operation::Hold(hold)) => hold.token = rand::random(),
            // Ignore the report of an earlier home, which ends its lanes' transactions itself.
            Some(Operation::Lingering(report)) => {
                report.lane = report.lane.filter(|lane| lane.origin == local)
            }
            _ => {}
        }
        let committed = transactions
            .lock()
            .get(&key)
            .filter(|stored| is_commit && stored.producer == request.producer)
            .cloned();
        let mut record = None;
        if let Some(open) = committed.as_ref().filter(|stored| stored.state() == State::Open) {
            if role == Role::Regional {
                self.check_may_commit(&catalog, open)?;
                Box::pin(couple_streams(self, transactions, tenant, open)).await?;
                check_not_aborted_by_home_move(&self.catalog().state(), open)?;
            } else {
                open.lanes
                    .iter()
                    .try_for_each(|lane| self.check_knows_stream(&catalog, StreamId(lane.stream_id)))?;
            }
            record = Box::pin(describe_commit(self, tenant, open, role.term())).await?;
            if record.is_none() && role == Role::Regional {
                Box::pin(check_groups_have_not_moved(self, tenant, open)).await?;
            }
        }
        let mut apply_request = || {
            self.update_transactions(coordinator, transactions, |table, now| {
                if Role::of(self, coordinator, table, tenant) != role {
                    return Err(home_unavailable_error());
                }
                if let Some(Operation::Add(add)) = &request.ask
                    && role != Role::Regional
                    && table.would_overflow_cut(&key, &add.lanes)
                {
                    let message = format!(
                        "cannot add partitions to the transaction of {:?}: with `--survive region`, a tenant's \
                         unfinished transactions can have {MAX_TRANSACTION_LANES_PER_DOMAIN} partitions in total; \
                         write to fewer partitions per transaction, or use several tenants",
                        key.1
                    );
                    return Err(ApiError::new(Reason::PlacementRefused, message));
                }
                let decided = table.get(&key).filter(|stored| {
                    is_commit && stored.state() == State::Open && stored.producer == request.producer
                });
                if decided.is_some() && decided != committed.as_ref() {
                    return Err(ApiError::new(
                        Reason::NotReady,
                        "the transaction changed during its commit; repeat the commit",
                    ));
                }
                if decided.is_some_and(|stored| !stored.positions.is_empty())
                    && let Some(domain) = catalog.homes().domain(tenant)
                    && domain.revision <= table.version(tenant).closing_revision
                {
                    let message = "`--survive region` is being switched off; repeat the commit";
                    return Err(ApiError::new(Reason::NotReady, message));
                }
                if decided.is_some() && table.are_commits_held(tenant, now.instant) {
                    return Err(ApiError::new(Reason::NotReady, "a backup is starting; repeat the commit"));
                }
                let record = decided.and(record.take());
                let response = table.handle_request(tenant, &request, now);
                if let Some(mut record) = record.filter(|_| response.refusal() == Refusal::Unspecified) {
                    // Checked under the table's lock: either this commit sees a move, or the move sees its record.
                    if role == Role::Regional
                        && spans_planned_move(&self.catalog().state(), coordinator, &record)
                    {
                        record.waiting_id.clone_from(&key.1);
                    }
                    let catalog = self.catalog().state();
                    let losses = catalog.restores().last_shard_restore() + catalog.tenant_move_count(tenant);
                    table.journal(tenant).skip_lost_numbers(losses);
                    table.record_commit(&key, record, now);
                }
                Ok(response)
            })
        };
        let mut completions = coordinator.transaction_ended.subscribe();
        let (response, mut write_ticket) = apply_request();
        let mut response = response?;
        let is_end_accepted =
            matches!(request.ask, Some(Operation::Commit(_))) && response.refusal() == Refusal::Unspecified;
        if is_end_accepted || response.refusal() == Refusal::Ending {
            let deadline = Instant::now() + COMPLETION_TIMEOUT;
            let awaits_regions = transactions.lock().get(&key).is_some_and(|stored| stored.awaits_regions);
            let is_readable =
                || is_end_accepted && transactions.lock().stage(&key) == Some(CompletionStage::Readable);
            let completion = async {
                if awaits_regions {
                    Box::pin(settle_waiting_commit(self, coordinator, transactions, &key, deadline)).await;
                }
                let _ =
                    completions.wait_for(|()| is_readable() || !transactions.lock().is_ending(&key)).await;
            };
            let _ = tokio::time::timeout_at(deadline, completion).await;
            if let Some(committed) = committed.as_ref().filter(|_| is_end_accepted) {
                let lacks_markers = {
                    let table = transactions.lock();
                    table.stage(&key).is_none()
                        && table.get(&key).is_some_and(|stored| {
                            stored.number == committed.number && stored.state() == State::Committing
                        })
                };
                // Read the catalog afterwards, because a marker may have reached a restored shard.
                let catalog = self.catalog().state();
                if committed.last_shard_restore < last_loss(&catalog, coordinator, tenant) {
                    response.set_refusal(Refusal::Fenced);
                    return Ok(response);
                }
                if lacks_markers && !awaits_regions && must_await_markers(&catalog, tenant) {
                    let message = "the commit is not confirmed yet, because a shard has not stored its marker; \
                                   repeat it, and check `meridian shard list`";
                    return Err(ApiError::new(Reason::DeadlineExceeded, message));
                }
            }
            if is_readable() {
                // To a replaced coordinator, the end of a later transaction looks like a retry.
                return Ok(v1::TransactionResponse { is_confirmed: write_ticket.is_some(), ..response });
            }
            if !is_end_accepted {
                let (repeated, ticket) = apply_request();
                (response, write_ticket) = (repeated?, ticket);
            } else if let Some(committed) = &committed
                && (awaits_regions
                    || required_regions(&catalog, committed.lanes.iter().map(|lane| lane.stream_id)) > 1)
            {
                match transactions.lock().get(&key).filter(|stored| stored.producer == committed.producer) {
                    Some(stored)
                        if stored.number == committed.number && stored.state() == State::Committing =>
                    {
                        return Err(unconfirmed_commit_error());
                    }
                    Some(_) => {}
                    None => response.set_refusal(Refusal::Fenced),
                }
            }
        }
        match write_ticket {
            Some(write_ticket) => {
                coordinator.row_writer.wait_committed(write_ticket).await.map_err(commit_error_to_api)?
            }
            // Even without a write, wait for earlier writes and confirm leadership, because the response may reflect
            // uncommitted or stale state.
            None => {
                coordinator
                    .row_writer
                    .wait_committed(coordinator.row_writer.last_queued_ticket())
                    .await
                    .map_err(commit_error_to_api)?;
                coordinator.confirm_leadership().await.map_err(commit_error_to_api)?;
            }
        }
        Ok(response)
    }

    fn check_may_commit(
        &self,
        catalog: &Catalog,
        transaction: &v1::StoredTransaction,
    ) -> Result<(), ApiError> {
        check_not_aborted_by_home_move(catalog, transaction)?;
        for stream in transaction.lanes.iter().map(|lane| StreamId(lane.stream_id)) {
            self.check_knows_stream(catalog, stream)?;
            self.gateway().check_home_lease(stream)?;
            // Other nodes may already know that the move has ended, and has started the stream's journal.
            if catalog.has_feature_level(FeatureLevel::V0_4)
                && !catalog.homes().has_journal(stream)
                && catalog.homes().get(stream).is_some_and(|home| home.pending_move.is_some())
            {
                return Err(ApiError::new(
                    Reason::NotReady,
                    "a home of the transaction's streams is moving; repeat the commit",
                ));
            }
        }
        Ok(())
    }

    /// Returns the transactions of the coordinator's shard, loading them from its log on first use.
    pub(crate) async fn load_transactions<'a>(
        &self,
        coordinator: &'a Coordinator,
    ) -> Result<&'a Mutex<TransactionTable>, ApiError> {
        let load_from_log = || async {
            let shard = coordinator.shard_leader.id;
            if self.catalog().state().has_staged_rows(shard.no) {
                return Err(tenant_moving_error());
            }
            wait_until_commits_applied(&coordinator.shard_leader).await?;
            load_tenant_fences(self, coordinator).await?;
            let (mut transactions, now) = (TransactionTable::default(), self.now());
            for prefix in [TRANSACTION_KEY_PREFIX, JOURNAL_KEY_PREFIX] {
                for row in self.scan_state_rows(prefix.to_vec(), coordinator.shard_leader.id).await? {
                    if row_owner(&row.key).is_none_or(|(tenant, name)| {
                        !self.catalog().state().has_unused_copy(shard, tenant, name)
                    }) {
                        transactions.restore_row(&row, now);
                    }
                }
            }
            let prefix = vec![BarrierRowKind::MoveFence as u8];
            let fences = self.scan_state_rows(prefix, coordinator.shard_leader.id).await?;
            coordinator
                .inherited_move_fences
                .get_or_init(|| fences.iter().filter_map(|row| parse_barrier_key(&row.key)).collect());
            Ok(Mutex::new(transactions))
        };
        coordinator.transactions.get_or_try_init(load_from_log).await
    }

    /// Applies a change, writes it to the log, and starts completing the transactions that it decided. The ticket is
    /// `None` if nothing changed.
    pub(crate) fn update_transactions<T>(
        &self,
        coordinator: &Arc<Coordinator>,
        transactions: &Mutex<TransactionTable>,
        change: impl FnOnce(&mut TransactionTable, CurrentTime) -> T,
    ) -> (T, Option<WriteTicket>) {
        let mut transactions = transactions.lock();
        let (catalog, now) = (self.catalog().state(), self.now());
        let last_restore = catalog.restores().last_shard_restore();
        transactions.follow_shard_restores(
            last_restore,
            |tenant| last_loss(&catalog, coordinator, tenant),
            now,
        );
        let result = change(&mut transactions, now);
        let rows = transactions.take_unwritten_rows();
        let write_ticket = (!rows.is_empty()).then(|| coordinator.row_writer.enqueue(rows));
        for fenced in transactions.take_fenced_producers() {
            self.rejection_logger().log_fenced_producer(&fenced);
        }
        for (key, decided) in transactions.take_decided_transactions() {
            let key_without_id = || {
                let stream = StreamId(decided.lanes.first()?.stream_id);
                Some((self.catalog().state().stream(stream)?.tenant, String::new()))
            };
            let Some(key) = key.or_else(key_without_id) else { continue };
            let revision = transactions.version(key.0).revision;
            tokio::spawn(complete_transaction(
                self.for_internal_caller(),
                coordinator.clone(),
                key,
                decided,
                revision,
            ));
        }
        (result, write_ticket)
    }
}
