//! The RPCs of TopologyService.

use meridian_wire::v1::{self, consequence::Kind};
use tonic::{Request, Response, Status};

use super::add_region::add_region;
use super::convert_stream::convert_stream;
use super::failover::{fail_back_region, fail_over_region};
use super::home_moves::move_home;
use super::joining::list_regions;
use super::remove_region::{get_region_removal, remove_region};
use super::shard_count::set_shard_count;
use crate::admin::Admin;
use crate::homes::excluded_commits::{list_excluded_commits, read_excluded_commit};

pub struct TopologyApi(pub Admin);

#[tonic::async_trait]
impl v1::topology_service_server::TopologyService for TopologyApi {
    async fn set_shard_count(
        &self,
        request: Request<v1::SetShardCountRequest>,
    ) -> Result<Response<v1::SetShardCountResponse>, Status> {
        self.0.gateway().to_grpc_response(set_shard_count(&self.0, request.get_ref().shards).await)
    }

    async fn add_region(
        &self,
        request: Request<v1::AddRegionRequest>,
    ) -> Result<Response<v1::AddRegionResponse>, Status> {
        self.0.gateway().to_grpc_response(add_region(&self.0, request.into_inner()).await)
    }

    async fn remove_region(
        &self,
        request: Request<v1::RemoveRegionRequest>,
    ) -> Result<Response<v1::RegionRemoval>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(remove_region(&self.0, request.into_inner())).await)
    }

    async fn get_region_removal(
        &self,
        request: Request<v1::GetRegionRemovalRequest>,
    ) -> Result<Response<v1::RegionRemoval>, Status> {
        self.0.gateway().to_grpc_response(get_region_removal(&self.0, request.into_inner()).await)
    }

    async fn move_home(
        &self,
        request: Request<v1::MoveHomeRequest>,
    ) -> Result<Response<v1::MoveHomeResponse>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(move_home(&self.0, request.into_inner())).await)
    }

    async fn convert_stream(
        &self,
        request: Request<v1::ConvertStreamRequest>,
    ) -> Result<Response<v1::ConvertStreamResponse>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(convert_stream(&self.0, request.into_inner())).await)
    }

    async fn fail_over_region(
        &self,
        request: Request<v1::FailOverRegionRequest>,
    ) -> Result<Response<v1::FailOverRegionResponse>, Status> {
        let mut request = request.into_inner();
        let (admin, region) =
            (self.0.with_own_dry_run(&mut request.dry_run), format!("region {}", request.from));
        let result = Box::pin(fail_over_region(&admin, request)).await;
        if result.as_ref().is_ok_and(|response| response.forced) {
            let effect =
                "fail over by force, so events that only it has arrive out of order, or never if it is lost";
            self.0.report_consequence(Kind::GuaranteeWeakened, &region, effect);
        }
        self.0.gateway().to_grpc_response(result)
    }

    async fn fail_back_region(
        &self,
        request: Request<v1::FailBackRegionRequest>,
    ) -> Result<Response<v1::FailBackRegionResponse>, Status> {
        let mut request = request.into_inner();
        let admin = self.0.with_own_dry_run(&mut request.dry_run);
        self.0.gateway().to_grpc_response(Box::pin(fail_back_region(&admin, request)).await)
    }

    async fn list_excluded_commits(
        &self,
        request: Request<v1::ListExcludedCommitsRequest>,
    ) -> Result<Response<v1::ListExcludedCommitsResponse>, Status> {
        let result = Box::pin(list_excluded_commits(&self.0, request.into_inner())).await;
        self.0.gateway().to_grpc_response(result)
    }

    async fn read_excluded_commit(
        &self,
        request: Request<v1::ReadExcludedCommitRequest>,
    ) -> Result<Response<v1::ReadExcludedCommitResponse>, Status> {
        let result = Box::pin(read_excluded_commit(&self.0, request.into_inner())).await;
        self.0.gateway().to_grpc_response(result)
    }

    async fn list_regions(
        &self,
        _: Request<v1::ListRegionsRequest>,
    ) -> Result<Response<v1::ListRegionsResponse>, Status> {
        self.0.gateway().to_grpc_response(list_regions(&self.0).await)
    }
}
