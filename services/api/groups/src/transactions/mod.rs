//! The transaction coordinator, which runs on the leader of the shard that stores a tenant's transactions.
//!
//! A response is sent only after the state that it reports is persisted. A transaction is decided by its stored row:
//! from then on, whichever node leads the shard applies the outcome to its lanes and groups.

mod ending;
pub mod watch;

use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::group::Now;
use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::{COORDINATED_AS, KEYS, Transactions};
use meridian_types::{StreamId, TenantId};
use meridian_wire::{ApiError, v1};
use parking_lot::Mutex;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::transaction_request::Ask as Asked;
use v1::transaction_response::Refusal;

use super::find::until_applied;
use super::group_service::unexpected;
use super::refusals::not_kept;
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::runtime::keeper::Ticket;

/// Maximum time that a response waits for a transaction to complete everywhere. The producer can then read its own
/// events and start the next transaction immediately.
const ENDS_WITHIN: Duration = Duration::from_secs(5);

impl GroupManager {
    /// Sends a request to the coordinator of a tenant's transactions.
    pub async fn ask_transactions(
        &self,
        tenant: TenantId,
        request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        let id = GroupId { tenant, name: COORDINATED_AS.to_owned(), stream: StreamId(0) };
        match self.ask_group(&id, Vec::new(), Ask::Transaction(request)).await? {
            Answer::Transaction(answer) => Ok(answer),
            other => Err(unexpected(&other)),
        }
    }

    /// Handles a request as the transaction coordinator.
    pub(crate) async fn coordinate_transactions(
        &self,
        coordinator: &Arc<Coordinator>,
        tenant: TenantId,
        request: &v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        let (table, key) = (self.transactions_of(coordinator).await?, (tenant, request.id.clone()));
        if matches!(request.ask, Some(Asked::Init(_))) {
            table.lock().release_unless(&key, |owner| self.catalog().state().may_publish_in(owner, tenant));
        }
        let ask =
            || self.change_transactions(coordinator, table, |table, now| table.ask(tenant, request, now));
        let mut ends = coordinator.transaction_ends.subscribe();
        let (mut answer, mut ticket) = ask();
        let is_decided =
            matches!(request.ask, Some(Asked::Commit(_))) && answer.refusal() == Refusal::Unspecified;
        if is_decided || answer.refusal() == Refusal::Ending {
            let ended = ends.wait_for(|()| !table.lock().is_ending(&key));
            let _ = tokio::time::timeout(ENDS_WITHIN, ended).await;
            if !is_decided {
                (answer, ticket) = ask();
            }
        }
        match ticket {
            Some(ticket) => coordinator.keeper.until_kept(ticket).await.map_err(not_kept)?,
            // The response reflects changes by other requests, and another node may have become the leader since.
            None => {
                coordinator.keeper.until_kept(coordinator.keeper.last()).await.map_err(not_kept)?;
                coordinator.until_confirmed().await.map_err(not_kept)?;
            }
        }
        Ok(answer)
    }

    /// Returns the transactions of the coordinator's shard, loading them from its log on first use.
    pub(crate) async fn transactions_of<'a>(
        &self,
        coordinator: &'a Coordinator,
    ) -> Result<&'a Mutex<Transactions>, ApiError> {
        let load = || async {
            until_applied(&coordinator.leader).await?;
            let (mut table, now) = (Transactions::default(), self.now());
            for row in self.rows_behind(KEYS.to_vec(), coordinator.leader.id).await? {
                table.restore(&row, now);
            }
            Ok(Mutex::new(table))
        };
        coordinator.transactions.get_or_try_init(load).await
    }

    /// Applies a change, writes it to the log, and starts completing the transactions that it decided. The ticket is
    /// `None` if nothing changed.
    pub(crate) fn change_transactions<T>(
        &self,
        coordinator: &Arc<Coordinator>,
        table: &Mutex<Transactions>,
        change: impl FnOnce(&mut Transactions, Now) -> T,
    ) -> (T, Option<Ticket>) {
        let mut table = table.lock();
        let told = change(&mut table, self.now());
        let rows = table.take_rows();
        let ticket = (!rows.is_empty()).then(|| coordinator.keeper.keep(rows));
        for fenced in table.take_fenced() {
            self.transaction_log().fenced(&fenced);
        }
        for (key, decided) in table.take_decided() {
            let manager = self.as_node();
            tokio::spawn(manager.end_transaction(coordinator.clone(), key, decided));
        }
        (told, ticket)
    }
}
