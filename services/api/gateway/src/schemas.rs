//! Gives access to the schemas that this node knows, for checking and decoding events.

use std::time::Duration;

use meridian_enforcement::KnownTenantSchemas;
use meridian_types::TenantId;
use meridian_wire::{ApiError, Reason};

use crate::gateway::Gateway;

/// Calls `inspect` with a tenant's current schemas.
pub fn with_schemas<T>(
    gateway: &Gateway,
    tenant: TenantId,
    inspect: impl FnOnce(KnownTenantSchemas<'_>) -> T,
) -> T {
    // Read the mirrored schemas before the catalog, so that a schema version that is moving from the former to the
    // latter is not missed.
    let (mirrored, catalog) = (gateway.region().mirrored_schema_store(), gateway.catalog().state());
    inspect(KnownTenantSchemas {
        catalog_schemas: catalog.schemas().tenant(tenant),
        mirrored_schemas: mirrored.as_deref().map(|store| store.tenant(tenant)),
        cache: gateway.schema_cache(),
    })
}

/// Like [`with_schemas`], but on one of a few blocking threads, so that `inspect` may compile schemas and decompress batches.
///
/// # Errors
/// NOT_READY if the node is stopping.
pub async fn with_schemas_blocking<T: Send + 'static>(
    gateway: &Gateway,
    tenant: TenantId,
    inspect: impl FnOnce(KnownTenantSchemas<'_>) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let (permit, owned_gateway) =
        (gateway.schema_thread_permits().clone().acquire_owned().await, gateway.clone());
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        with_schemas(&owned_gateway, tenant, inspect)
    });
    task.await.map_err(|_| gateway.not_ready_error())
}

/// Waits until this node has every registered schema. Call it before reporting a schema id as unknown, because another
/// node can hand out an id before this one has applied the registration.
///
/// # Errors
/// The retriable CATALOG_UNAVAILABLE. The node has then fetched the schemas that other reachable nodes have, so the
/// caller should look again.
pub async fn wait_for_latest_schemas(gateway: &Gateway) -> Result<(), ApiError> {
    let Err(cause) = Box::pin(gateway.catalog().read_barrier_failing_on_outage()).await else {
        return Ok(());
    };
    Box::pin(gateway.region().fetch_schemas(&gateway.reads().catalog().state())).await;
    let message = format!("this node may lack recent schemas, because the catalog is unavailable ({cause})");
    Err(ApiError::new(Reason::CatalogUnavailable, message).retry_after(Duration::from_secs(1)))
}
