//! Reads and replaces the stored membership of a Kafka group, on the leader of the group's shard.

use meridian_coordination::kafka::stored;
use meridian_coordination::stored::GroupId;
use meridian_wire::{ApiError, Reason, v1};

use crate::errors::not_persisted;
use crate::lookup::wait_applied;
use crate::manager::GroupManager;
use crate::runtime::coordinator::Coordinator;

/// Returns the stored membership, or an empty one after a replacement has been committed.
///
/// # Errors
/// VERSION_CONFLICT if another node has replaced the expected version.
pub(crate) async fn exchange(
    manager: &GroupManager,
    coordinator: &Coordinator,
    id: &GroupId,
    request: &v1::KafkaMembershipRequest,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    let (keeper, key) = (&coordinator.writer, stored::key(id.tenant, &id.name));
    let Some(replacement) = &request.replacement else { return read(manager, coordinator, key).await };
    let ticket = {
        let _lock = coordinator.kafka_writes.lock().await;
        let current = read(manager, coordinator, key.clone()).await?.version;
        let row = stored::replace(key, current, request.expected_version, replacement).ok_or_else(|| {
            let message =
                format!("another node has changed the members of group {}: load them again", id.name);
            ApiError::new(Reason::VersionConflict, message)
        })?;
        keeper.enqueue(vec![row])
    };
    keeper.until_committed(ticket).await.map_err(not_persisted)?;
    Ok(v1::StoredKafkaMembership::default())
}

/// Reads the stored membership once all earlier writes are applied.
async fn read(
    manager: &GroupManager,
    coordinator: &Coordinator,
    key: Vec<u8>,
) -> Result<v1::StoredKafkaMembership, ApiError> {
    coordinator.writer.until_committed(coordinator.writer.last_ticket()).await.map_err(not_persisted)?;
    wait_applied(&coordinator.leader).await?;
    let rows = manager.scan_prefix(key, coordinator.leader.id).await?;
    Ok(stored::read(rows.first()))
}
