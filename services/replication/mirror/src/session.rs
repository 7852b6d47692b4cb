//! The client side of a link connection to another node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use meridian_types::NodeId;
use meridian_wire::{ApiError, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::transport::Channel;
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::decoder::{DetachBody, ResponseDecoder};
use crate::hello::{NodeIdentity, PeerHello, PeerValidator};
use crate::protocol::MAX_MESSAGE_BYTES;
use crate::sources::SourceNode;

/// Opens connections to a node's peer listener, tuned for bulk transfer.
pub trait Dialer: Send + Sync + 'static {
    /// Opens a dedicated connection to `node`.
    fn dial(&self, node: NodeId) -> BoxFuture<'static, Result<Channel, String>>;

    /// Like [`Dialer::dial`], with an HTTP/2 flow-control window of `window_bytes` if the node is in another region.
    fn dial_with_window(
        &self,
        node: NodeId,
        _window_bytes: usize,
    ) -> BoxFuture<'static, Result<Channel, String>> {
        self.dial(node)
    }

    /// Returns the age at which a new connection is replaced so that it presents current certificates, or `None` for no
    /// limit. Implementations add jitter, so that connections do not all end together.
    fn max_connection_age(&self) -> Option<Duration> {
        None
    }
}

/// A link connection whose peer has passed the handshake.
pub(crate) struct LinkSession {
    pub source: SourceNode,
    pub requests: mpsc::UnboundedSender<v1::LinkRequest>,
    pub responses: ResponseDecoder,
    /// The HTTP/2 window, or `None` for the dialer's default.
    pub window_bytes: Option<usize>,
}

impl LinkSession {
    /// Queues a request. Send errors are ignored, because a closed connection is detected on the response stream.
    pub fn send(&self, request: Out) {
        let _ = self.requests.send(v1::LinkRequest { request: Some(request) });
    }
}

/// Dials a node, exchanges `Hello` messages and verifies its identity.
pub(crate) async fn open_link_session(
    dialer: Arc<dyn Dialer>,
    identity: NodeIdentity,
    peer_validator: PeerValidator,
    source: SourceNode,
) -> Result<LinkSession, String> {
    open_link_session_with_window(dialer, identity, peer_validator, source, None).await
}

pub(crate) async fn open_link_session_with_window(
    dialer: Arc<dyn Dialer>,
    identity: NodeIdentity,
    peer_validator: PeerValidator,
    source: SourceNode,
    window_bytes: Option<usize>,
) -> Result<LinkSession, String> {
    let channel = match window_bytes {
        Some(bytes) => dialer.dial_with_window(source.node, bytes).await?,
        None => dialer.dial(source.node).await?,
    };
    let mut client = v1::peer_service_client::PeerServiceClient::new(DetachBody(channel))
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let (requests, stream) = mpsc::unbounded_channel();
    let hello = v1::LinkRequest { request: Some(Out::Hello(identity.to_hello())) };
    requests.send(hello).map_err(|_| "the request stream is closed".to_owned())?;
    let response =
        client.link(UnboundedReceiverStream::new(stream)).await.map_err(|status| describe_status(&status))?;
    let mut responses = ResponseDecoder::take_from(response.extensions());
    let first_response = responses.message().await.map_err(|status| describe_status(&status))?;
    let Some(v1::LinkResponse { response: Some(In::Hello(hello)) }) = first_response else {
        return Err("the peer did not send Hello".to_owned());
    };
    let peer = PeerHello::parse(&hello).map_err(|error| error.to_string())?;
    peer.check_compatible(&identity).map_err(|error| error.to_string())?;
    peer_validator(&peer).map_err(|error| error.to_string())?;
    if peer.identity.region != source.region || peer.identity.node != source.node {
        return Err(format!(
            "expected to reach node {} of {}, but reached node {} of {}",
            source.node, source.region, peer.identity.node, peer.identity.region
        ));
    }
    Ok(LinkSession { source, requests, responses, window_bytes })
}

/// Formats a peer's error status.
pub(crate) fn describe_status(status: &Status) -> String {
    ApiError::from_status(status).map_or_else(|| status.to_string(), |error| error.to_string())
}
