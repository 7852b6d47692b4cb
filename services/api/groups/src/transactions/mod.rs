//! What the node does that coordinates a tenant's transactions: it leads the shard whose log keeps them.
//!
//! In: what producers ask, at whichever node, and time. Out: answers, once the log has kept what they tell of. A transaction is decided by its row:
//! whoever leads the shard from then on sees to it that its lanes and groups are told.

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

/// So long an answer waits until a transaction has ended everywhere. Its producer then finds its own events, and can begin the next at once.
const ENDS_WITHIN: Duration = Duration::from_secs(5);

impl GroupManager {
    /// Asks the coordinator of a tenant's transactions.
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

    /// Answers as that coordinator.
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
            // It tells of what others have changed, and another node may know better by now.
            None => {
                coordinator.keeper.until_kept(coordinator.keeper.last()).await.map_err(not_kept)?;
                coordinator.until_confirmed().await.map_err(not_kept)?;
            }
        }
        Ok(answer)
    }

    /// The transactions that a shard's log keeps.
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

    /// Changes them, has the log keep that, and sees to those that are decided by it. No ticket: nothing has changed.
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
