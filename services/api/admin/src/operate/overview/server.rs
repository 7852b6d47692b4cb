//! Implements WorldService, through which nodes of any region fetch this region's status report.

use std::sync::{Arc, OnceLock};

use meridian_mirror::{PeerHello, PeerValidator};
use meridian_wire::v1::world_service_server::{WorldService, WorldServiceServer};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use crate::admin::Admin;
use crate::operate::overview::local_region::region_report_with_history;

/// Serves this region's status report to the cluster's nodes. Rejects calls until `admin` is set during startup.
#[derive(Clone)]
pub struct OverviewServer {
    admin: Arc<OnceLock<Admin>>,
    peer_validator: PeerValidator,
}

impl OverviewServer {
    /// Creates a server that accepts only the nodes that pass `peer_validator`.
    pub fn new(admin: Arc<OnceLock<Admin>>, peer_validator: PeerValidator) -> Self {
        Self { admin, peer_validator }
    }

    pub fn into_service(self) -> WorldServiceServer<Self> {
        WorldServiceServer::new(self)
    }
}

#[tonic::async_trait]
impl WorldService for OverviewServer {
    async fn tell_region(
        &self,
        request: Request<v1::TellRegionRequest>,
    ) -> Result<Response<v1::RegionWord>, Status> {
        let not_ready_error = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let admin = self.admin.get().ok_or_else(not_ready_error)?;
        let (_, extensions, request) = request.into_parts();
        let hello = request.from.as_ref().ok_or_else(|| {
            ApiError::new(
                Reason::PeerRefused,
                "the request does not identify the sending node (no Hello message)",
            )
        })?;
        let peer_hello = PeerHello::from_inbound(hello, &extensions)?;
        peer_hello.check_compatible(admin.local_node())?;
        (self.peer_validator)(&peer_hello)?;
        let node_id = admin.local_node().node;
        if request.to_node != node_id.0 {
            let message = format!("this is node {node_id}, not node {}", request.to_node);
            return Err(ApiError::new(Reason::PeerRefused, message).into());
        }
        Ok(Response::new(region_report_with_history(admin, request.since_ms).await?))
    }
}
