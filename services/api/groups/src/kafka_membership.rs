//! Reads and replaces the stored membership of a Kafka group, on the leader of the group's shard.

use meridian_coordination::kafka::stored;
use meridian_coordination::stored::GroupId;
use meridian_wire::{ApiError, Reason, v1};

use crate::errors::commit_error_to_api;
use crate::lookup::wait_until_commits_applied;
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;

/// Returns a Kafka group's stored membership. If the request carries a replacement, instead stores the replacement and
/// returns an empty membership once the write is committed.
///
/// # Errors
/// VERSION_CONFLICT if another node has replaced the expected version.
pub(crate) async fn read_or_replace_kafka_membership(
    manager: &GroupManager,
    coordinator: &Coordinator,
    id: &GroupId,
    request: &v1::KafkaMembershipRequest,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    let (writer, key) = (&coordinator.row_writer, stored::membership_row_key(id.tenant, &id.name));
    let Some(replacement) = &request.replacement else {
        return read_kafka_membership(manager, coordinator, key).await;
    };
    let write_ticket = {
        let _lock = coordinator.kafka_membership_write_lock.lock().await;
        let current_version = read_kafka_membership(manager, coordinator, key.clone()).await?.version;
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

/// Reads a Kafka group's stored membership, after waiting until all of the coordinator's earlier writes are applied.
async fn read_kafka_membership(
    manager: &GroupManager,
    coordinator: &Coordinator,
    membership_key: Vec<u8>,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    coordinator
        .row_writer
        .wait_committed(coordinator.row_writer.last_queued_ticket())
        .await
        .map_err(commit_error_to_api)?;
    wait_until_commits_applied(&coordinator.shard_leader).await?;
    let rows = manager.scan_state_rows(membership_key, coordinator.shard_leader.id).await?;
    Ok(stored::decode_membership(rows.first()))
}
