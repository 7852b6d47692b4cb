//! A proxy for ClusterService and DryRunService. A call for another node (`meridian-node: ID`) is forwarded to that
//! node's peer listener, so operators need only one working address.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::Frame;
use meridian_metadata::catalog::NodeRow;
use meridian_transport::connections::Connection;
use meridian_types::NodeId;
use meridian_wire::v1::cluster_service_server::ClusterServiceServer;
use meridian_wire::{ApiError, CLUSTER_METADATA_KEY, ConnectedNode, NODE_METADATA_KEY, Reason, Rpc as _, v1};
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower::Service;

use crate::admin::Admin;
use crate::operate::cluster_service::ClusterApi;
use crate::operate::extra_listeners::LISTENER_METADATA_KEY;
use crate::operate::root_cause::root_cause;

const NODE_HEADER: HeaderName = HeaderName::from_static(NODE_METADATA_KEY);
const CLUSTER_HEADER: HeaderName = HeaderName::from_static(CLUSTER_METADATA_KEY);
const LISTENER_HEADER: HeaderName = HeaderName::from_static(LISTENER_METADATA_KEY);

/// Whether a call comes directly from a client or was forwarded by another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallSource {
    Client,
    /// Another node's proxy. Such a call is not forwarded again.
    Peer,
}

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

pub fn cluster_service(admin: Admin) -> ClusterServiceServer<ClusterApi> {
    ClusterServiceServer::new(ClusterApi(admin))
}

/// Serves `S` on the client or peer listener, and forwards client calls that are addressed to another node.
#[derive(Clone)]
pub struct NodeProxy<S> {
    admin: Arc<OnceLock<Admin>>,
    caller: CallSource,
    make_service: fn(Admin) -> S,
}

impl<S> NodeProxy<S> {
    /// Creates the proxy for the client listener.
    pub fn for_clients(admin: Admin, make_service: fn(Admin) -> S) -> Self {
        Self { admin: Arc::new(OnceLock::from(admin)), caller: CallSource::Client, make_service }
    }

    /// Creates the proxy for the peer listener. It rejects calls until `admin` is set during startup.
    pub fn for_peers(admin: Arc<OnceLock<Admin>>, make_service: fn(Admin) -> S) -> Self {
        Self { admin, caller: CallSource::Peer, make_service }
    }
}

impl<S: NamedService> NamedService for NodeProxy<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for NodeProxy<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = ResponseFuture>
        + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(admin) = self.admin.get().cloned() else {
            let error = ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
            return Box::pin(std::future::ready(Ok(Status::from(error).into_http())));
        };
        let (caller, make_service) = (self.caller, self.make_service);
        let serve = move |admin: Admin, request: Request<Body>| -> ResponseFuture {
            make_service(admin).call(request)
        };
        // Reject removed nodes explicitly, because their certificates may remain valid for a long time.
        if let Some(node) = ConnectedNode::from_extensions(request.extensions())
            && admin.catalog().state().is_node_removed(node)
        {
            let error = ApiError::new(Reason::NodeRemoved, format!("node {node} was permanently removed"));
            return Box::pin(std::future::ready(Ok(Status::from(error).into_http())));
        }
        if caller == CallSource::Client {
            set_listener_header(&mut request);
        }
        Box::pin(async move {
            let response = match forward_target(&admin, caller, request.headers()) {
                Ok(None) => {
                    let admitted = admit_locally(&admin, caller, &request);
                    match admitted {
                        Ok(admitted) => {
                            let Ok(response) = serve(admitted, request).await;
                            Ok(response)
                        }
                        Err(error) => Err(error),
                    }
                }
                Ok(Some(node)) => match forward(&admin, &node, request).await {
                    Ok(response) => {
                        admin.gateway().record_remote_denial(&response);
                        let credential_revocation =
                            Box::pin(async move { admin.gateway().wait_until_access_revoked().await });
                        return Ok(
                            response.map(|body| Body::new(ForwardedBody { body, credential_revocation }))
                        );
                    }
                    Err(error) => Err(error),
                },
                Err(error) => Err(error),
            };
            let mut response = response.unwrap_or_else(|error| Status::from(error).into_http());
            response.headers_mut().insert(NODE_HEADER, HeaderValue::from(admin.local_node().node.0));
            Ok(response)
        })
    }
}

/// The response body of a forwarded call. The body ends with an error when the caller's credential expires or is
/// revoked. The serving node cannot check this itself, because it receives only the caller's identity.
struct ForwardedBody {
    body: Body,
    credential_revocation: BoxFuture<'static, ApiError>,
}

impl http_body::Body for ForwardedBody {
    type Data = <Body as http_body::Body>::Data;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        let Poll::Ready(error) = self.credential_revocation.as_mut().poll(context) else {
            return http_body::Body::poll_frame(Pin::new(&mut self.body), context);
        };
        // Dropping the body cancels the call on the serving node.
        *self =
            Self { body: Body::empty(), credential_revocation: Box::pin(std::future::pending::<ApiError>()) };
        let mut trailers = HeaderMap::new();
        let result = Status::from(error).add_header(&mut trailers);
        Poll::Ready(Some(result.map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        http_body::Body::is_end_stream(&self.body)
    }
}

/// Records which extra listener accepted a client's call, if any. A value that the client sent is discarded.
fn set_listener_header(request: &mut Request<Body>) {
    let listener = request.extensions().get::<Connection>().and_then(Connection::extra_listener_name);
    let listener = listener.and_then(|name| HeaderValue::from_str(name).ok());
    request.headers_mut().remove(LISTENER_HEADER);
    if let Some(listener) = listener {
        request.headers_mut().insert(LISTENER_HEADER, listener);
    }
}

/// Returns the `Admin` for a call that was authenticated by this node's client listener or by the node that forwarded it.
fn admit_locally(admin: &Admin, caller: CallSource, request: &Request<Body>) -> Result<Admin, ApiError> {
    Ok(match caller {
        CallSource::Client => admin.clone(),
        CallSource::Peer => {
            admin.with_gateway(admin.gateway().admit_forwarded_call(request.uri().path(), request.headers())?)
        }
    })
}

/// Returns the node to forward a call to, or `None` if the call is for this node.
fn forward_target(
    admin: &Admin,
    caller: CallSource,
    headers: &HeaderMap,
) -> Result<Option<Arc<NodeRow>>, ApiError> {
    let local_node = admin.local_node();
    let target_node = headers.get(NODE_HEADER).map(|value| {
        let id = value.to_str().ok().and_then(|text| text.parse().ok()).map(NodeId);
        id.ok_or_else(|| {
            ApiError::new(
                Reason::InvalidArgument,
                format!("invalid value {value:?} for {NODE_METADATA_KEY}: expected a node id"),
            )
        })
    });
    let target_node = target_node.transpose()?;
    if caller == CallSource::Peer {
        let is_same_cluster =
            headers.get(CLUSTER_HEADER).is_some_and(|value| *value == local_node.cluster.to_string());
        return match target_node {
            Some(node) if node == local_node.node && is_same_cluster => Ok(None),
            _ => Err(ApiError::new(
                Reason::PeerRefused,
                format!(
                    "the request reached the wrong node: it is addressed to a different node or cluster, \
                     but this is node {} of cluster {}",
                    local_node.node, local_node.cluster
                ),
            )),
        };
    }
    let Some(node) = target_node.filter(|node| *node != local_node.node) else { return Ok(None) };
    let catalog_state = admin.catalog().state();
    match catalog_state.node(node) {
        Some(row) => Ok(Some(row.clone())),
        None => {
            let node_ids: Vec<String> = catalog_state.nodes().map(|row| row.id.to_string()).collect();
            let message =
                format!("node {node} does not exist in this cluster; the nodes are: {}", node_ids.join(", "));
            Err(ApiError::new(Reason::NodeNotFound, message).with("node", node))
        }
    }
}

/// Forwards a call with its headers, including the deadline.
async fn forward(admin: &Admin, node: &NodeRow, request: Request<Body>) -> Result<Response<Body>, ApiError> {
    let build_unreachable_error = |reason: String| {
        let message = format!(
            "node {} is unreachable from node {} at {} ({reason}); check that the unreachable node is \
             running and that its advertised address is correct",
            node.id,
            admin.local_node().node,
            node.peer_address
        );
        ApiError::new(Reason::NodeUnreachable, message)
            .with("node", node.id)
            .with("address", &node.peer_address)
    };
    let (parts, body) = request.into_parts();
    let is_dry_run = parts.uri.path() == v1::ValidateChangesRequest::PATH;
    let mut forwarded_request = Request::new(body);
    (*forwarded_request.method_mut(), *forwarded_request.uri_mut(), *forwarded_request.version_mut()) =
        (parts.method, parts.uri, parts.version);
    *forwarded_request.headers_mut() = parts.headers;
    let cluster = admin.local_node().cluster.to_string();
    let cluster =
        HeaderValue::try_from(cluster).map_err(|error| build_unreachable_error(error.to_string()))?;
    forwarded_request.headers_mut().insert(CLUSTER_HEADER, cluster);
    admin.gateway().forward_identity(forwarded_request.headers_mut());
    let mut channel =
        admin.peer_channels().channel(node.id).map_err(|error| build_unreachable_error(error.reason))?;
    let response = async {
        std::future::poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(forwarded_request).await
    };
    let response = response.await.map_err(|error| build_unreachable_error(root_cause(&error)))?;
    if !response.headers().contains_key(NODE_HEADER) {
        // A node that serves a forwarded call identifies itself in a response header. That header is missing here, so
        // find out why the call was not served.
        let status = Status::from_header_map(response.headers());
        let reason = match status {
            // The client then knows that the change cannot be checked.
            Some(status) if status.code() == Code::Unimplemented && is_dry_run => return Ok(response),
            Some(status) if status.code() == Code::Unimplemented => {
                "that node's release does not accept forwarded requests".to_owned()
            }
            Some(status) => status.message().to_owned(),
            None => "a different service is listening at that address".to_owned(),
        };
        return Err(build_unreachable_error(reason));
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use http_body::Body as _;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn forwarded_stream_ends_with_the_error_that_revoked_access() {
        let (revoke, revoked) = oneshot::channel::<ApiError>();
        let revoked = Box::pin(async move { revoked.await.unwrap() });
        let mut body =
            Body::new(ForwardedBody { body: Body::new(OpenStream), credential_revocation: revoked });
        let mut next_frame = || Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop()));
        assert!(next_frame().is_pending());

        assert!(revoke.send(ApiError::new(Reason::Unauthenticated, "the token expired")).is_ok());
        let Poll::Ready(Some(Ok(frame))) = next_frame() else { panic!("the stream has not ended") };
        let status = Status::from_header_map(frame.trailers_ref().unwrap()).unwrap();
        assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::Unauthenticated);
        assert!(matches!(next_frame(), Poll::Ready(None)));
    }

    /// A response that never ends.
    struct OpenStream;

    impl http_body::Body for OpenStream {
        type Data = <Body as http_body::Body>::Data;
        type Error = Status;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
            Poll::Pending
        }
    }
}
