//! Connects to the gateway without the SDK, using TLS and an API key if the region requires them.

use std::fmt::Display;
use std::io;

use hyper_util::rt::TokioIo;
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::v1::group_service_client::GroupServiceClient;
use meridian_sdk::v1::queue_service_client::QueueServiceClient;
use meridian_tls::{ClientTls, MaybeTlsStream, ServerIdentity, TlsFiles};
use tokio::net::TcpStream;
use tonic::codegen::InterceptedService;
use tonic::codegen::http::Uri;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::Region;
use crate::error::BenchError;

/// A raw gRPC client of the event service.
pub type EventClient = EventServiceClient<AuthenticatedChannel>;
/// A raw gRPC client of the consumer group service.
pub type GroupClient = GroupServiceClient<AuthenticatedChannel>;
/// A raw gRPC client of the work queue service.
pub type QueueClient = QueueServiceClient<AuthenticatedChannel>;
/// A channel that adds the API key to each call.
type AuthenticatedChannel = InterceptedService<Channel, ApiKeyInterceptor>;

/// Adds the `authorization` header to each call if there is an API key.
#[derive(Clone)]
pub struct ApiKeyInterceptor(Option<MetadataValue<Ascii>>);

impl Interceptor for ApiKeyInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(api_key_header) = &self.0 {
            request.metadata_mut().insert("authorization", api_key_header.clone());
        }
        Ok(request)
    }
}

/// Connects to the region's first node.
pub async fn connect_event_client(region: &Region) -> Result<EventClient, BenchError> {
    Ok(EventServiceClient::new(open_channel(region).await?))
}

/// Connects a consumer group client to the region's first node.
pub async fn connect_group_client(region: &Region) -> Result<GroupClient, BenchError> {
    Ok(GroupServiceClient::new(open_channel(region).await?))
}

/// Connects a work queue client to the region's first node.
pub async fn connect_queue_client(region: &Region) -> Result<QueueClient, BenchError> {
    Ok(QueueServiceClient::new(open_channel(region).await?))
}

async fn open_channel(region: &Region) -> Result<AuthenticatedChannel, BenchError> {
    let to_error = |error: &dyn Display| BenchError::other(format!("{}: {error}", region.endpoint));
    let (mut tls, mut api_key_header) = (None, None);
    if let Some(credentials) = &region.credentials {
        let files = TlsFiles { ca: Some(credentials.ca_path.clone()), ..TlsFiles::default() };
        tls = Some(ClientTls::read(files).map_err(|error| to_error(&error))?);
        api_key_header = Some(
            format!("Bearer {}", credentials.api_key.reveal()).parse().map_err(|error| to_error(&error))?,
        );
    }
    let endpoint = Endpoint::from_shared(region.endpoint.clone()).map_err(|error| to_error(&error))?;
    let connector = tower::service_fn(move |address| dial(address, tls.clone()));
    let channel = endpoint.connect_with_connector(connector).await.map_err(|error| to_error(&error))?;
    Ok(InterceptedService::new(channel, ApiKeyInterceptor(api_key_header)))
}

async fn dial(address: Uri, tls: Option<ClientTls>) -> io::Result<TokioIo<MaybeTlsStream<TcpStream>>> {
    let host = address.host().unwrap_or_default().to_owned();
    let tcp = TcpStream::connect((host.as_str(), address.port_u16().unwrap_or_default())).await?;
    tcp.set_nodelay(true)?;
    let stream = match tls {
        Some(tls) => tls.connect(tcp, &ServerIdentity::Host(host)).await.map_err(io::Error::other)?,
        None => MaybeTlsStream::plain(tcp),
    };
    Ok(TokioIo::new(stream))
}
