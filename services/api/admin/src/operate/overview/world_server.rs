//! Implements WorldService, through which nodes of any region fetch this region's status report.

use std::sync::{Arc, OnceLock};

use meridian_mirror::{PeerHello, Vetting};
use meridian_wire::v1::world_service_server::{WorldService, WorldServiceServer};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use crate::admin::Admin;
use crate::operate::overview::own_region::region_word;

/// Serves status reports to the cluster's nodes. Rejects calls until the gateway is set.
#[derive(Clone)]
pub struct WorldServer {
    admin: Arc<OnceLock<Admin>>,
    vetting: Vetting,
}

impl WorldServer {
    /// Creates a server for the nodes that pass `vetting`.
    pub fn new(admin: Arc<OnceLock<Admin>>, vetting: Vetting) -> Self {
        Self { admin, vetting }
    }

    /// The tonic service.
    pub fn into_service(self) -> WorldServiceServer<Self> {
        WorldServiceServer::new(self)
    }
}

#[tonic::async_trait]
impl WorldService for WorldServer {
    async fn tell_region(
        &self,
        request: Request<v1::TellRegionRequest>,
    ) -> Result<Response<v1::RegionWord>, Status> {
        let not_ready = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let admin = self.admin.get().ok_or_else(not_ready)?;
        let (_, extensions, request) = request.into_parts();
        let hello = request.from.as_ref().ok_or_else(|| {
            ApiError::new(
                Reason::PeerRefused,
                "the request does not identify the sending node (no Hello message)",
            )
        })?;
        let peer = PeerHello::received(hello, &extensions)?;
        peer.check(admin.me())?;
        (self.vetting)(&peer)?;
        let me = admin.me().node;
        if request.to_node != me.0 {
            let message = format!("this is node {me}, not node {}", request.to_node);
            return Err(ApiError::new(Reason::PeerRefused, message).into());
        }
        Ok(Response::new(region_word(admin, request.since_ms).await?))
    }
}
