//! Calls of browsers: the services of the client listener as gRPC-Web, which any HTTP carries. They come through the same door as all
//! others, and within the same budgets.

use std::error::Error;
use std::fmt::Display;
use std::net::SocketAddr;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, Version};
use meridian_access::KeyId;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic_web::{GrpcWebLayer, GrpcWebService};
use tower::{Layer as _, Service as _};

use crate::gateway::Gateway;
use crate::gateway::caller::LoggedIn;
use meridian_transport::call_limits::Call;
use meridian_transport::connections::Connection;
use meridian_transport::exchange::Reset;
use meridian_transport::metering::Metering;
use meridian_transport::revocable_body::RevocableBody;

/// What is said of the connection and not of the call, which may be passed on to another node; and cookies, which are for nobody else.
const NOT_OF_THE_CALL: [&str; 6] =
    ["connection", "keep-alive", "transfer-encoding", "upgrade", "host", "cookie"];

/// See the module.
#[derive(Clone)]
pub struct BrowserCalls(GrpcWebService<Metering<Routes>>);

impl BrowserCalls {
    /// Of these services.
    pub fn new(gateway: &Gateway, routes: Routes) -> Self {
        Self(GrpcWebLayer::new().layer(gateway.metering().layer(routes)))
    }

    /// Answers a call from this address, made by whoever has logged in with this key.
    pub async fn answer<B>(
        &self,
        mut request: Request<B>,
        from: SocketAddr,
        key: Option<KeyId>,
    ) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>> + Display,
    {
        if !Call::of(request.uri().path()).has_one_message() {
            return Self::refuse(Status::unimplemented(
                "gRPC-Web does not support client-streaming calls: use EventService.Read or Publish, or \
                 connect to the client listener",
            ));
        }
        NOT_OF_THE_CALL.into_iter().for_each(|name| drop(request.headers_mut().remove(name)));
        *request.version_mut() = Version::HTTP_2;
        let reset = Reset::default();
        let extensions = request.extensions_mut();
        extensions.insert(Connection::from_address(from));
        extensions.insert(reset.clone());
        if let Some(key) = key {
            extensions.insert(LoggedIn::Key(key));
        }
        let Ok(answer) = self.0.clone().call(request).await;
        answer.map(|body| Body::new(RevocableBody::new(body, reset)))
    }

    /// A refusal, as gRPC-Web says it.
    pub fn refuse(status: impl Into<Status>) -> Response<Body> {
        let mut answer = status.into().into_http();
        answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc-web+proto"));
        answer
    }
}
