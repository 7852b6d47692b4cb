//! Decides whether this region may coordinate the state of a failover domain, and waits until that state is confirmed
//! (docs/internals/failover-domains.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::{Catalog, FailoverDomain};
use meridian_reads::confirmation::{Unconfirmed, confirm_rows};
use meridian_reads::log_ends::replicas_at;
use meridian_types::mutant::NodeMutant;
use meridian_types::{NodeId, Seq, ShardId, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::errors::{CLIENT_RETRY_DELAY, commit_error_to_api, home_unavailable_error};
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::runtime::row_writer::WriteTicket;

const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the failover domain that covers a group. Stream 0 stands for transactions and Kafka membership.
pub(crate) fn domain_of_group<'a>(catalog: &'a Catalog, id: &GroupId) -> Option<&'a Arc<FailoverDomain>> {
    if id.stream == StreamId(0) { catalog.homes().domain(id.tenant) } else { catalog.domain_of(id.stream) }
}

pub(crate) fn is_covered(manager: &GroupManager, id: &GroupId) -> bool {
    domain_of_group(&manager.catalog().state(), id).is_some()
}

/// Returns the term of the group's domain, or `None` without a domain.
///
/// # Errors
/// NOT_LEADER unless the domain is active in this region.
pub(crate) fn active_term(manager: &GroupManager, id: &GroupId) -> Result<Option<u64>, ApiError> {
    match domain_of_group(&manager.catalog().state(), id) {
        None => Ok(None),
        Some(domain) if domain.is_active_in(manager.shard_host().local_origin()) => Ok(Some(domain.term)),
        Some(_) => Err(home_unavailable_error()),
    }
}

pub(crate) fn is_active_term(manager: &GroupManager, id: &GroupId, term: Option<u64>) -> bool {
    active_term(manager, id).is_ok_and(|active| active == term)
}

/// Waits until `condition`, which is checked after each change of the catalog, or until the catalog stops.
pub(crate) async fn wait_for_catalog(manager: &GroupManager, condition: impl Fn() -> bool) {
    let mut applied = manager.catalog().watch_applied_entry_count();
    while !condition() && applied.changed().await.is_ok() {}
}

/// Waits until every row queued so far is committed and confirmed. With `None`, it only checks that there is still no
/// domain.
///
/// # Errors
/// NOT_LEADER if [`active_term`] is no longer `term`. NOT_READY after a timeout.
pub(crate) async fn confirm_queued_rows(
    manager: &GroupManager,
    coordinator: &Coordinator,
    id: &GroupId,
    term: Option<u64>,
) -> Result<(), ApiError> {
    let Some(domain_term) = term else {
        return if is_covered(manager, id) { Err(home_unavailable_error()) } else { Ok(()) };
    };
    let confirmation = Box::pin(async {
        // The rows of earlier coordinators may be unconfirmed too. Any frame of this one follows them.
        let writer = &coordinator.row_writer;
        writer.ensure_write_after(WriteTicket::default());
        writer.wait_committed(writer.last_queued_ticket()).await.map_err(commit_error_to_api)?;
        if NodeMutant::RowsNotConfirmed.is_enabled() {
            return Ok(());
        }
        let frame = (coordinator.shard_leader.id, writer.committed_seq());
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        confirm_rows(manager, id.tenant, domain_term, frame, deadline).await.map_err(|error| match error {
            // All protocols retry this reason, as they do after a commit timeout within the region.
            Unconfirmed::TimedOut => ApiError { reason: Reason::NotReady, ..ApiError::from(error) },
            Unconfirmed::HomeMoved => ApiError::from(error),
        })
    });
    tokio::select! {
        biased;
        () = wait_for_catalog(manager, || !is_active_term(manager, id, term)) => Err(home_unavailable_error()),
        result = confirmation => result,
    }
}

/// Returns the other origins' logs that can hold confirmed rows of `id`, each with a node of this region that has
/// applied it up to `domain.log_ends`.
///
/// # Errors
/// NOT_READY until there are such nodes.
pub(crate) async fn earlier_logs(
    manager: &GroupManager,
    domain: &FailoverDomain,
    id: &GroupId,
) -> Result<Vec<(ShardId, NodeId)>, ApiError> {
    let catalog = manager.catalog().state();
    let has_group = |shard: ShardId| catalog.shard_of_group(shard.origin, id.tenant, &id.name) == Some(shard);
    earlier_logs_matching(manager, domain, has_group).await
}

/// Like [`earlier_logs`], for any selection of shards.
pub(crate) async fn earlier_logs_matching(
    manager: &GroupManager,
    domain: &FailoverDomain,
    is_selected: impl Fn(ShardId) -> bool,
) -> Result<Vec<(ShardId, NodeId)>, ApiError> {
    let mut ends: BTreeMap<ShardId, Seq> = domain.log_ends.clone();
    ends.retain(|shard, _| shard.origin != manager.shard_host().local_origin() && is_selected(*shard));
    let replicas = Box::pin(replicas_at(manager.reads(), &ends)).await.ok_or_else(|| {
        let message = "the tenant's home cannot read the logs of its earlier homes yet; try again";
        ApiError::new(Reason::NotReady, message).retry_after(CLIENT_RETRY_DELAY)
    })?;
    Ok(replicas.into_iter().collect())
}
