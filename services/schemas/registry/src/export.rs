//! Exports a tenant's streams and their schemas as an AsyncAPI document.

use meridian_gateway::Gateway;
use meridian_schema_store::Subject;
use meridian_wire::{ApiError, v1};

use crate::asyncapi::{AsyncApiChannel, build_async_api_document};
use crate::catalog::run_blocking;
use crate::read::build_version_response;

pub(crate) async fn export_async_api(
    gateway: &Gateway,
    request: v1::ExportAsyncApiRequest,
) -> Result<v1::ExportAsyncApiResponse, ApiError> {
    let principal = gateway.authorize_tenant(&request.tenant)?;
    let gateway = gateway.clone();
    run_blocking(move || {
        let catalog = gateway.catalog().state();
        let schemas = catalog.schemas().tenant(principal.tenant);
        let channels: Vec<AsyncApiChannel> = catalog
            .streams_of(principal.tenant, None)
            .filter(|stream| gateway.can_see_stream(&principal.tenant_name, &stream.name))
            .map(|stream| AsyncApiChannel {
                stream: stream.name.to_string(),
                partition_count: stream.settings.partitions,
                contract: schemas
                    .contract(stream.id)
                    .map(|contract| (**contract).clone())
                    .unwrap_or_default(),
            })
            .collect();
        let json = build_async_api_document(principal.tenant_name.as_str(), &channels, |subject| {
            Some(build_version_response(schemas, schemas.latest_version(&Subject::parse(subject).ok()?)?))
        });
        v1::ExportAsyncApiResponse { json }
    })
    .await
}
