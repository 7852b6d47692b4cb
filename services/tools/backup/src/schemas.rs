//! Backs up each tenant's schemas and schema settings, and the contracts of its streams.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_schema_store::SchemaTransferPlan;
use meridian_sdk::{Admin, SdkError, v1};

use crate::BackupError;
use crate::manifest::{Base64Protobuf, SchemaRegistry, StreamEntry};

/// The number of contracts that are read concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Reads the registry of the client's tenant. Returns `None` if the node runs a release that has no registry.
pub(crate) async fn read_schema_registry(admin: &Admin) -> Result<Option<SchemaRegistry>, BackupError> {
    let request = v1::ListSchemaVersionsRequest {
        subject_prefix: ":*:".to_owned(),
        include_deleted: true,
        ..Default::default()
    };
    let versions = match admin.list_schema_versions(request).await {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => return Ok(None),
        versions => versions?,
    };
    let settings = admin.list_schema_settings(v1::ListSchemaSettingsRequest::default()).await?.settings;
    let settings = settings.into_iter().map(|(level, settings)| (level, Base64Protobuf(settings))).collect();
    Ok(Some(SchemaRegistry { versions, settings }))
}

/// Returns the contract of a stream, which is empty if the stream has none or the node has no registry.
pub(crate) async fn read_contract(admin: &Admin, stream: &str) -> Result<v1::StreamContract, BackupError> {
    match admin.stream_contract(stream).await {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Ok(v1::StreamContract::default()),
        contract => Ok(contract?),
    }
}

/// Reads the registries of `tenants`, and sets the contracts of the streams that this backup has read. Call it after
/// copying the events, so that the backup has the schema of every event.
///
/// `previous` has the previous backup's registries. They are kept for tenants that the credentials cannot access.
pub(crate) async fn back_up_schemas(
    tenants: Vec<(String, Admin)>,
    streams: &mut [StreamEntry],
    mut previous: BTreeMap<String, SchemaRegistry>,
    is_full_backup: bool,
) -> Result<BTreeMap<String, SchemaRegistry>, BackupError> {
    let mut registries = BTreeMap::new();
    for (tenant, admin) in tenants {
        let earlier = previous.remove(&tenant).unwrap_or_default();
        let current = match read_schema_registry(&admin).await {
            Err(error) if error.is_permission_denied() || error.is_not_found() => None,
            current => current?,
        };
        let Some(mut current) = current else {
            registries.insert(tenant, earlier);
            continue;
        };
        let (mut read_streams, carried_streams): (Vec<_>, Vec<_>) = streams
            .iter_mut()
            .filter(|entry| entry.tenant == tenant)
            .partition(|entry| entry.carried_over_from_backup.is_none());
        if !is_full_backup || !carried_streams.is_empty() {
            keep_deleted_schemas(&mut current.versions, &earlier.versions);
        }
        registries.insert(tenant, current);

        let lookups: Vec<_> =
            read_streams.iter().map(|entry| find_contract(&admin, entry.name.clone())).collect();
        let contracts: Vec<_> = stream::iter(lookups).buffered(MAX_CONCURRENT_REQUESTS).try_collect().await?;
        for (entry, contract) in read_streams.iter_mut().zip(contracts) {
            entry.contract = contract.map(Base64Protobuf);
        }
    }
    registries.retain(|_, registry| *registry != SchemaRegistry::default());
    Ok(registries)
}

/// Returns `None` if the stream has no contract, or has just been deleted.
async fn find_contract(admin: &Admin, stream: String) -> Result<Option<v1::StreamContract>, BackupError> {
    match read_contract(admin, &stream).await {
        Err(error) if error.is_not_found() => Ok(None),
        contract => Ok(Some(contract?).filter(|contract| *contract != v1::StreamContract::default())),
    }
}

/// Adds to `current` each `earlier` schema version that has since been permanently deleted, and marks it as
/// soft-deleted. The backup may still hold events that use such a version.
fn keep_deleted_schemas(current: &mut Vec<v1::SchemaVersion>, earlier: &[v1::SchemaVersion]) {
    let deleted = SchemaTransferPlan::plan(earlier, current).versions_to_import;
    current.extend(deleted.into_iter().map(|version| v1::SchemaVersion { deleted: true, ..version }));
}
