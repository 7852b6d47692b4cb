//! Asks a tenant's transaction coordinators to hold back commits, and checks afterwards that they did.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::TRANSACTION_COORDINATOR_GROUP_NAME;
use meridian_coordination::transactions::adoption::{tenant_key_prefix, version_key};
use meridian_reads::state_rows::StateRowQuery;
use meridian_types::{Origin, StreamId, TenantId};
use meridian_wire::v1;
use tokio::time::{Instant, sleep, timeout};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::transaction_request::{Ask as Operation, Hold};
use v1::transaction_response::Refusal;

use super::logs::Replicas;
use crate::manager::GroupManager;
use crate::routing::build_coordinator_request;

const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(2);
const COMPLETION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A hold that was requested from one origin's coordinator.
pub(super) struct RequestedHold {
    pub origin: Origin,
    tenant: TenantId,
    cut_id: u64,
    is_partial: bool,
    /// `None` if the coordinator did not respond, or did not complete its commits in time.
    token: Option<u64>,
}

impl RequestedHold {
    pub async fn request(manager: &GroupManager, tenant: TenantId, origin: Origin, is_partial: bool) -> Self {
        let hold = Self { origin, tenant, cut_id: rand::random(), is_partial, token: None };
        let deadline = Instant::now() + COORDINATOR_TIMEOUT;
        while Instant::now() < deadline {
            match hold.send(manager, Operation::Hold(hold.to_wire())).await {
                Some(response) if response.refusal() == Refusal::Unspecified => {
                    return Self { token: Some(response.hold_token), ..hold };
                }
                _ => sleep(COMPLETION_POLL_INTERVAL).await,
            }
        }
        hold
    }

    /// Returns whether no commit was in progress since the request returned, or `None` if that is unknown.
    pub async fn release(&self, manager: &GroupManager) -> Option<bool> {
        let response = self.send(manager, Operation::Release(self.to_wire())).await?;
        self.token.map(|_| response.refusal() == Refusal::Unspecified)
    }

    fn to_wire(&self) -> Hold {
        Hold { cut_id: self.cut_id, token: self.token.unwrap_or_default(), is_partial: self.is_partial }
    }

    async fn send(&self, manager: &GroupManager, operation: Operation) -> Option<v1::TransactionResponse> {
        let request = v1::TransactionRequest { ask: Some(operation), ..Default::default() };
        if self.origin == manager.shard_host().local_origin() {
            let call = Box::pin(manager.call_transaction_coordinator(self.tenant, request));
            return timeout(COORDINATOR_TIMEOUT, call).await.ok()?.ok();
        }
        let name = TRANSACTION_COORDINATOR_GROUP_NAME.to_owned();
        let id = GroupId { tenant: self.tenant, name, stream: StreamId(0) };
        let request = build_coordinator_request(&id, Ask::Transaction(request));
        match Box::pin(manager.ask_region(self.origin.region, request, COORDINATOR_TIMEOUT)).await? {
            Answer::Transaction(response) => Some(response),
            _ => None,
        }
    }
}

/// Returns the origins that have a transactional id of the tenant, according to those of `replicas` that are in other
/// regions. A mirror that lags may not have the id yet.
pub(super) async fn remote_origins_with_transactions(
    manager: &GroupManager,
    tenant: TenantId,
    replicas: &Replicas,
) -> BTreeSet<Origin> {
    let (catalog, reads, mut origins) = (manager.catalog().state(), manager.reads(), BTreeSet::new());
    let query = first_row_query(tenant);
    for (&shard, &node) in replicas {
        if reads.is_node_in_other_region(node)
            && catalog.shard_of_group(shard.origin, tenant, TRANSACTION_COORDINATOR_GROUP_NAME) == Some(shard)
        {
            let (pages, _) =
                Box::pin(reads.read_remote_rows(node, vec![shard], &query)).await.unwrap_or_default();
            if pages.iter().flat_map(|(_, rows)| rows).any(|row| row.key != version_key(tenant)) {
                origins.insert(shard.origin);
            }
        }
    }
    origins
}

fn first_row_query(tenant: TenantId) -> StateRowQuery {
    StateRowQuery { key_prefix: tenant_key_prefix(tenant), after_key: None, max_rows_per_shard: 1 }
}

/// Returns the origins whose coordinator has a transactional id of the tenant, according to this region's logs. A log
/// that cannot be read counts as having one.
pub(super) async fn origins_with_transactions(
    manager: &GroupManager,
    tenant: TenantId,
    mut origins: BTreeSet<Origin>,
) -> BTreeSet<Origin> {
    let catalog = manager.catalog().state();
    let shards = origins
        .iter()
        .filter_map(|origin| catalog.shard_of_group(*origin, tenant, TRANSACTION_COORDINATOR_GROUP_NAME))
        .collect();
    let query = first_row_query(tenant);
    for (shard, rows) in
        Box::pin(manager.reads().read_rows_from_leaders(shards, &query)).await.unwrap_or_default()
    {
        // The version row sorts last.
        if rows.iter().all(|row| row.key == version_key(tenant)) {
            origins.remove(&shard.origin);
        }
    }
    origins
}
