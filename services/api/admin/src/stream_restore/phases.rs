//! Reads and changes the phase of a stream's restore in the catalog.

use std::sync::Arc;

use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_metadata::catalog::{CatalogChange, FeatureLevel, StreamRow};
use meridian_types::StreamId;
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;

/// Authorises the call, and returns its stream.
pub(super) async fn resolve_target(
    admin: &Admin,
    stream: Option<&v1::StreamRef>,
) -> Result<Arc<StreamRow>, ApiError> {
    admin.check_ready()?;
    let row = admin.gateway().resolve_locally_stored_stream(stream, 0).await?;
    admin.gateway().raise_feature_level(FeatureLevel::V0_4).await?;
    Ok(row)
}

/// Returns the state of a stream's restore, once this node has applied every committed change.
pub(super) async fn current_restore(
    admin: &Admin,
    stream: StreamId,
) -> Result<v1::CatalogStreamRestore, ApiError> {
    Box::pin(admin.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT)).await.map_err(|error| {
        ApiError::new(
            Reason::CatalogUnavailable,
            format!("cannot read the state of the restore: {error}; try again"),
        )
    })?;
    let restore = admin.catalog().state().restores().of_stream(stream).cloned();
    Ok(v1::CatalogStreamRestore { stream_id: stream.0, ..restore.unwrap_or_default() })
}

/// Enters `phase`, unless the restore has changed since `restore` was read.
pub(super) async fn enter_phase(
    admin: &Admin,
    restore: &v1::CatalogStreamRestore,
    phase: v1::RestorePhase,
    source: Option<v1::StreamSource>,
) -> Result<(), ApiError> {
    let command = Box::new(v1::CatalogRestoreStream {
        stream_id: restore.stream_id,
        phase: phase.into(),
        expected_revision: restore.revision,
        source,
        ..Default::default()
    });
    Box::pin(admin.gateway().commit_change(CatalogChange::RestoreStream(command))).await.map(drop)
}
