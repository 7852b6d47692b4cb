//! The RPCs of `TieringService`. They record requests in the catalog, which each region then carries out.

use meridian_metadata::catalog::{Catalog, CatalogChange, FeatureLevel, RegionRow, StreamRow, TierChange};
use meridian_types::listed;
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use crate::admin::Admin;
use crate::tiering_messages::{region_bucket, region_tier, tenant_key_statuses};

pub struct TieringApi(pub Admin);

#[tonic::async_trait]
impl v1::tiering_service_server::TieringService for TieringApi {
    async fn fill_stream(
        &self,
        request: Request<v1::FillStreamRequest>,
    ) -> Result<Response<v1::FillStreamResponse>, Status> {
        self.0.gateway().to_grpc_response(self.request_fill(request.into_inner()).await)
    }

    async fn rotate_tenant_key(
        &self,
        request: Request<v1::RotateTenantKeyRequest>,
    ) -> Result<Response<v1::RotateTenantKeyResponse>, Status> {
        self.0.gateway().to_grpc_response(self.request_rotation(&request.get_ref().tenant).await)
    }

    async fn get_tenant_keys(
        &self,
        request: Request<v1::GetTenantKeysRequest>,
    ) -> Result<Response<v1::GetTenantKeysResponse>, Status> {
        let principal = self.0.gateway().authorize_tenant(&request.get_ref().tenant);
        let keys =
            principal.map(|principal| tenant_key_statuses(&self.0.catalog().state(), principal.tenant));
        self.0.gateway().to_grpc_response(keys.map(|keys| v1::GetTenantKeysResponse { keys }))
    }

    async fn list_buckets(
        &self,
        _: Request<v1::ListBucketsRequest>,
    ) -> Result<Response<v1::ListBucketsResponse>, Status> {
        let catalog = self.0.catalog().state();
        self.0.gateway().to_grpc_response(self.0.check_serves_reads().map(|()| v1::ListBucketsResponse {
            regions: catalog.event_storing_regions().map(|region| region_bucket(&catalog, region)).collect(),
            now_ms: self.0.clock().now().0,
        }))
    }
}

impl TieringApi {
    async fn commit(&self, change: TierChange) -> Result<(), ApiError> {
        let change = CatalogChange::from_tier_change(self.0.shard_host().local_origin().region, change);
        Box::pin(self.0.gateway().commit_change(change)).await.map(drop)
    }

    async fn request_fill(&self, request: v1::FillStreamRequest) -> Result<v1::FillStreamResponse, ApiError> {
        let (_, stream) = self.0.gateway().resolve_stream(request.stream.as_ref()).await?;
        self.0.gateway().raise_feature_level(FeatureLevel::V0_4).await?;
        let regions = regions_to_fill(&self.0.catalog().state(), &stream, &request.region)?;
        let fill = v1::CatalogRequestFill {
            stream_id: stream.id.0,
            regions: regions.iter().map(|region| region.id.0.into()).collect(),
            accept_loss: request.accept_loss,
        };
        self.commit(TierChange::RequestFill(fill)).await?;
        let catalog = self.0.catalog().state();
        let regions = regions.iter().map(|region| region_tier(&catalog, &stream, region)).collect();
        Ok(v1::FillStreamResponse { stream_id: stream.id.0, regions })
    }

    async fn request_rotation(&self, tenant: &str) -> Result<v1::RotateTenantKeyResponse, ApiError> {
        let tenant = self.0.gateway().authorize_tenant(tenant)?.tenant;
        self.0.gateway().raise_feature_level(FeatureLevel::V0_4).await?;
        self.commit(TierChange::RequestRotation(tenant.0)).await?;
        Ok(v1::RotateTenantKeyResponse { keys: tenant_key_statuses(&self.0.catalog().state(), tenant) })
    }
}

/// Returns the region `name`, or all of the stream's regions that have a bucket if it is empty.
fn regions_to_fill(catalog: &Catalog, stream: &StreamRow, name: &str) -> Result<Vec<RegionRow>, ApiError> {
    let regions: Vec<_> = catalog
        .event_storing_regions()
        .filter(|region| catalog.may_store_shard(region.id, stream.first_shard()))
        .filter(|region| match name {
            "" => catalog.tiers().store_id(region.id).is_some(),
            name => region.name.as_str() == name,
        })
        .map(|region| RegionRow::clone(region))
        .collect();
    if !regions.is_empty() {
        return Ok(regions);
    }
    let fault = match name {
        "" => "none of its regions has a bucket; add [tiering] to node.toml".to_owned(),
        name => {
            format!("{name:?} is not one of its regions; choose from {}", listed(catalog.regions_of(stream)))
        }
    };
    Err(ApiError::new(Reason::CatalogRefused, format!("cannot fill stream {}: {fault}", stream.name)))
}
