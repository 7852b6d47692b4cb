//! WorldService: other nodes, of whichever region, ask what this one says.

use std::sync::{Arc, OnceLock};

use meridian_mirror::{PeerHello, Vetting};
use meridian_wire::v1::world_service_server::{WorldService, WorldServiceServer};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use crate::gateway::Gateway;

/// Answers nodes of the cluster. Refuses until the gateway is there.
#[derive(Clone)]
pub struct WorldServer {
    gateway: Arc<OnceLock<Gateway>>,
    vetting: Vetting,
}

impl WorldServer {
    /// Answers nodes that pass `vetting`.
    pub fn new(gateway: Arc<OnceLock<Gateway>>, vetting: Vetting) -> Self {
        Self { gateway, vetting }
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
        let gateway = self.gateway.get().ok_or_else(not_ready)?;
        let (_, extensions, request) = request.into_parts();
        let hello = request
            .from
            .as_ref()
            .ok_or_else(|| ApiError::new(Reason::PeerRefused, "the request does not identify the sending node (no Hello message)"))?;
        let peer = PeerHello::received(hello, &extensions)?;
        peer.check(gateway.me())?;
        (self.vetting)(&peer)?;
        let me = gateway.me().node;
        if request.to_node != me.0 {
            let message = format!("this is node {me}, not node {}", request.to_node);
            return Err(ApiError::new(Reason::PeerRefused, message).into());
        }
        Ok(Response::new(gateway.region_word(request.since_ms).await?))
    }
}
