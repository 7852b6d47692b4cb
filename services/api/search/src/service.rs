//! Implements the `SearchEvents` RPC of `SearchService`.

use futures::StreamExt as _;
use futures::stream::BoxStream;
use meridian_gateway::Gateway;
use meridian_transport::exchange::CallResetHandle;
use meridian_transport::response_body::ResponseMessages;
use meridian_transport::response_stream::response_stream;
use meridian_wire::v1;
use tonic::{Request, Response, Status};

use crate::limiter::SearchLimiter;
use crate::search::{ResponseChunk, Search};

/// Implements `SearchService` for one caller.
pub struct SearchApi {
    pub gateway: Gateway,
    pub limiter: SearchLimiter,
}

#[tonic::async_trait]
impl v1::search_service_server::SearchService for SearchApi {
    type SearchEventsStream = BoxStream<'static, Result<v1::SearchEventsResponse, Status>>;

    async fn search_events(
        &self,
        request: Request<v1::SearchEventsRequest>,
    ) -> Result<Response<Self::SearchEventsStream>, Status> {
        let reset_handle = request.extensions().get::<CallResetHandle>().cloned();
        let result = Box::pin(Search::open(self.gateway.clone(), &self.limiter, request.into_inner())).await;
        let search = self.gateway.to_grpc_response(result)?.into_inner();
        let (out, chunks, final_status) =
            response_stream::<ResponseChunk>(1, reset_handle, self.gateway.config().slow_reader_timeout);
        tokio::spawn(search.run(out));
        // Send the messages outside tonic, so that each keeps its memory permit until it is sent. tonic sends only the
        // final status.
        let mut response = Response::new(final_status.map(Err).boxed());
        response.extensions_mut().insert(ResponseMessages::new(chunks));
        Ok(response)
    }
}
