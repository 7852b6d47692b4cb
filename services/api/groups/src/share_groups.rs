//! Serves the RPCs that store and list the settings of Kafka share groups.

use meridian_coordination::queue_settings::{check_lease_duration, check_max_tries};
use meridian_gateway::Gateway;
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{CatalogChange, CommandOutcome};
use meridian_types::StreamName;
use meridian_wire::{ApiError, Reason, v1};

use crate::errors::invalid_argument;

/// Serves `PutShareGroupSettings`.
pub(crate) async fn put_share_group_settings(
    gateway: &Gateway,
    request: v1::PutShareGroupSettingsRequest,
) -> Result<v1::PutShareGroupSettingsResponse, ApiError> {
    let tenant = gateway.authorize_tenant(&request.tenant)?.tenant;
    let settings = request.settings.unwrap_or_default();
    StreamName::new(settings.group.as_str())
        .map_err(|error| ApiError::new(Reason::BadName, format!("invalid group name: {error}")))?;
    if settings.lease_ms != 0 {
        check_lease_duration(settings.lease_ms, "lease_ms").map_err(invalid_argument)?;
    }
    check_max_tries(settings.max_tries, "max_tries").map_err(invalid_argument)?;
    gateway.raise_feature_level(FeatureLevel::V0_3).await?;
    let catalog_entry = v1::CatalogShareGroup { tenant_id: tenant.0, settings: Some(settings) };
    let commit_outcome = gateway.commit_change(CatalogChange::PutShareGroup(catalog_entry)).await?;
    Ok(v1::PutShareGroupSettingsResponse {
        changed: commit_outcome == CommandOutcome::ShareGroupStored(true),
    })
}

/// Serves `ListShareGroupSettings`.
pub(crate) fn list_share_group_settings(
    gateway: &Gateway,
    request: &v1::ListShareGroupSettingsRequest,
) -> Result<v1::ListShareGroupSettingsResponse, ApiError> {
    let tenant = gateway.authorize_tenant(&request.tenant)?.tenant;
    let catalog = gateway.catalog().state();
    let catalog_entries = catalog.share_groups().settings_of_tenant(tenant);
    let settings = catalog_entries
        .filter(|row| request.group.is_empty() || row.group == request.group)
        .cloned()
        .collect();
    Ok(v1::ListShareGroupSettingsResponse { settings })
}
