//! Serves the client listener's services to browsers as gRPC-Web, over any HTTP version.
//!
//! These calls go through the same admission and budgets as all others.

use std::error::Error;
use std::fmt::Display;
use std::net::SocketAddr;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, Version};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic_web::{GrpcWebLayer, GrpcWebService};
use tower::{Layer as _, Service as _};

use crate::gateway::Gateway;
use crate::gateway::caller::Authentication;
use meridian_transport::call_limits::CallKind;
use meridian_transport::connections::Connection;
use meridian_transport::exchange::CallResetHandle;
use meridian_transport::metering::RequestLimitService;
use meridian_transport::resettable_body::ResettableResponseBody;

/// Connection-level headers and cookies, which are removed because the request may be forwarded to another node.
const STRIPPED_REQUEST_HEADERS: [&str; 6] =
    ["connection", "keep-alive", "transfer-encoding", "upgrade", "host", "cookie"];

/// Handles gRPC-Web requests from browsers.
#[derive(Clone)]
pub struct GrpcWebHandler(GrpcWebService<RequestLimitService<Routes>>);

impl GrpcWebHandler {
    /// Wraps `routes` with metering and gRPC-Web translation.
    pub fn new(gateway: &Gateway, routes: Routes) -> Self {
        Self(GrpcWebLayer::new().layer(gateway.metering().layer(routes)))
    }

    /// Handles one call from `remote_addr`. `session` is the login of the browser's session.
    pub async fn handle<B>(
        &self,
        mut request: Request<B>,
        remote_addr: SocketAddr,
        session: Option<Authentication>,
    ) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>> + Display,
    {
        if !CallKind::from_path(request.uri().path()).has_single_request_message() {
            return Self::error_response(Status::unimplemented(
                "gRPC-Web does not support client-streaming calls: use EventService.Read or Publish, or \
                 connect to the client listener",
            ));
        }
        STRIPPED_REQUEST_HEADERS.into_iter().for_each(|name| drop(request.headers_mut().remove(name)));
        *request.version_mut() = Version::HTTP_2;
        let reset_handle = CallResetHandle::default();
        let extensions = request.extensions_mut();
        extensions.insert(Connection::from_address(remote_addr));
        extensions.insert(reset_handle.clone());
        if let Some(session) = session {
            extensions.insert(session);
        }
        let Ok(response) = self.0.clone().call(request).await;
        response.map(|body| Body::new(ResettableResponseBody::new(body, reset_handle)))
    }

    /// Encodes an error status as a gRPC-Web response.
    pub fn error_response(status: impl Into<Status>) -> Response<Body> {
        let mut response = status.into().into_http();
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc-web+proto"));
        response
    }
}
