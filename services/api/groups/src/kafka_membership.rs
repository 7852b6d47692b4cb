//! Reads and replaces the stored membership of a Kafka group, on the leader of the group's shard.

use meridian_coordination::kafka::stored;
use meridian_coordination::stored::GroupId;
use meridian_storage::StateRow;
use meridian_types::{NodeId, ShardId};
use meridian_wire::{ApiError, Message as _, Reason, v1};

use crate::domain::{domain_of_group, earlier_logs, is_active_term};
use crate::errors::{commit_error_to_api, home_unavailable_error};
use crate::lookup::{RowSource, wait_until_commits_applied};
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;
use crate::tenant_fence::{check_serves_tenant, load_tenant_fences};

/// Returns a Kafka group's stored membership. If the request carries a replacement, instead stores the replacement and
/// returns an empty membership once the write is committed.
///
/// # Errors
/// VERSION_CONFLICT if another node has replaced the expected version. NOT_LEADER if the request's term has ended.
pub(crate) async fn read_or_replace_kafka_membership(
    manager: &GroupManager,
    coordinator: &Coordinator,
    id: &GroupId,
    request: &v1::KafkaMembershipRequest,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    let writer = &coordinator.row_writer;
    let key = match request.domain_term {
        Some(_) => stored::domain_membership_row_key(id.tenant, &id.name),
        None => stored::membership_row_key(id.tenant, &id.name),
    };
    let Some(replacement) = &request.replacement else {
        return match request.domain_term {
            Some(term) => Box::pin(adopt_membership(manager, coordinator, id, key, term)).await,
            None => read_kafka_membership(manager, coordinator, id, key).await,
        };
    };
    let domain_term = request.domain_term.unwrap_or_default();
    let replacement = &v1::StoredKafkaMembership { domain_term, ..replacement.clone() };
    let write_ticket = {
        let _lock = coordinator.kafka_membership_locks.lock(&key).await;
        let current = read_kafka_membership(manager, coordinator, id, key.clone()).await?;
        if !is_active_term(manager, id, request.domain_term) {
            return Err(home_unavailable_error());
        }
        // The writer has read the row in this term, so a row of another term was not adopted.
        let current_version = if current.domain_term == domain_term { current.version } else { 0 };
        let membership_row =
            stored::compare_and_swap_membership(key, current_version, request.expected_version, replacement)
                .ok_or_else(|| {
                    let message = format!(
                        "cannot save the member list of group {}: another node changed the list after this \
                     node read it",
                        id.name
                    );
                    ApiError::new(Reason::VersionConflict, message)
                })?;
        writer.enqueue(vec![membership_row])
    };
    writer.wait_committed(write_ticket).await.map_err(commit_error_to_api)?;
    Ok(v1::StoredKafkaMembership::default())
}

/// Returns a group's members in a failover domain. The first read in each term copies the row with the highest term into
/// this region's log. The caller must confirm that row.
async fn adopt_membership(
    manager: &GroupManager,
    coordinator: &Coordinator,
    id: &GroupId,
    key: Vec<u8>,
    term: u64,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    let domain = domain_of_group(&manager.catalog().state(), id).cloned();
    let domain = domain.filter(|domain| domain.term == term).ok_or_else(home_unavailable_error)?;
    let mut newest = read_kafka_membership(manager, coordinator, id, key.clone()).await?;
    if newest.domain_term == term {
        return Ok(newest);
    }
    for (shard, node) in earlier_logs(manager, &domain, id).await? {
        let mirrored = read_mirrored_membership(manager, shard, node, key.clone()).await?;
        newest = std::cmp::max_by_key(newest, mirrored, |membership| membership.domain_term);
    }
    let _lock = coordinator.kafka_membership_locks.lock(&key).await;
    let current = read_kafka_membership(manager, coordinator, id, key.clone()).await?;
    if newest.domain_term > term || !is_active_term(manager, id, Some(term)) {
        return Err(home_unavailable_error());
    }
    if current.domain_term == term {
        return Ok(current);
    }
    // Either there is no row, or its members left with an earlier domain of the tenant.
    if newest.domain_term <= domain.created_revision {
        return Ok(v1::StoredKafkaMembership::default());
    }
    newest.domain_term = term;
    coordinator.row_writer.enqueue(vec![StateRow { key: key.into(), value: newest.encode_to_vec().into() }]);
    Ok(newest)
}

/// Reads a membership row from one node's replica of another region's log.
async fn read_mirrored_membership(
    manager: &GroupManager,
    shard: ShardId,
    node: NodeId,
    key: Vec<u8>,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    let rows = manager.scan_rows_of(RowSource { shard, node: Some(node) }, key).await?;
    Ok(stored::decode_membership(rows.first()))
}

/// Reads a Kafka group's stored membership, after waiting until all of the coordinator's earlier writes are applied.
async fn read_kafka_membership(
    manager: &GroupManager,
    coordinator: &Coordinator,
    id: &GroupId,
    membership_key: Vec<u8>,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    coordinator
        .row_writer
        .wait_committed(coordinator.row_writer.last_queued_ticket())
        .await
        .map_err(commit_error_to_api)?;
    wait_until_commits_applied(&coordinator.shard_leader).await?;
    load_tenant_fences(manager, coordinator).await?;
    check_serves_tenant(&manager.catalog().state(), coordinator, id.tenant, &id.name)?;
    let rows = manager.scan_state_rows(membership_key, coordinator.shard_leader.id).await?;
    Ok(stored::decode_membership(rows.first()))
}
