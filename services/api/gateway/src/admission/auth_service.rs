//! Tower middleware that authenticates and authorises each call. It then builds the inner service with a gateway that
//! acts as the caller.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::header::USER_AGENT;
use http::{HeaderValue, Request, Response};
use meridian_wire::{ApiError, BOOTSTRAP_ID_KEY, Reason, are_conflicting_bootstrap_ids};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::gateway::Gateway;
use crate::gateway::observed_clients::ClientSoftware;
use meridian_transport::connections::Connection;
use meridian_transport::metering::grpc_timeout;

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Authenticates each call and passes it to a service built by `make_service`.
#[derive(Clone)]
pub struct AuthService<F> {
    gateway: Gateway,
    make_service: F,
}

impl<F> AuthService<F> {
    pub fn new(gateway: &Gateway, make_service: F) -> Self {
        Self { gateway: gateway.clone(), make_service }
    }
}

impl<F: Fn(Gateway) -> S, S: NamedService> NamedService for AuthService<F> {
    const NAME: &'static str = S::NAME;
}

impl<F, S> Service<Request<Body>> for AuthService<F>
where
    F: Fn(Gateway) -> S,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = ResponseFuture>,
    S: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let remote_addr = request.extensions().get::<Connection>().and_then(Connection::remote_address);
        let deadline = grpc_timeout(request.headers()).map(|timeout| Instant::now() + timeout * 4 / 5);
        let gateway = self.gateway.with_audit_context(request.uri().path(), request.headers(), remote_addr);
        let admitted_gateway = gateway.admit_call(&request);
        match admitted_gateway.and_then(|admitted_gateway| {
            admitted_gateway.precheck_publish_quota(request.uri().path()).map(|()| admitted_gateway)
        }) {
            Ok(gateway) => {
                let gateway =
                    gateway.with_deadline(deadline).with_client_software(client_software_of(&request));
                with_split_brain_check(gateway, request, |gateway, request| {
                    gateway.dispatch_call(request, &self.make_service)
                })
            }
            Err(error) => Box::pin(std::future::ready(Ok(gateway.reject_call(error)))),
        }
    }
}

/// Identifies the client software that makes a call. For an in-process call from another protocol, such as Kafka, a
/// request extension names the software.
fn client_software_of(request: &Request<Body>) -> Arc<ClientSoftware> {
    request.extensions().get::<Arc<ClientSoftware>>().cloned().unwrap_or_else(|| {
        let client = ClientSoftware::new("grpc");
        client.set_client_id(
            request.headers().get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default(),
        );
        Arc::new(client)
    })
}

/// Detects split brain: rejects a client that earlier connected to another cluster that has the same cluster ID but was
/// bootstrapped separately. Also adds this node's bootstrap ID (the cluster ID and bootstrap time) to the response.
fn with_split_brain_check(
    gateway: Gateway,
    request: Request<Body>,
    call: impl FnOnce(Gateway, Request<Body>) -> ResponseFuture,
) -> ResponseFuture {
    let bootstrapped_at = gateway.catalog().state().bootstrapped_at().map_or(0, |at| at.0);
    let bootstrap_id = format!("{}/{bootstrapped_at}", gateway.local_node().cluster);
    if let Some(client_bootstrap_id) = request.headers().get(BOOTSTRAP_ID_KEY)
        && are_conflicting_bootstrap_ids(client_bootstrap_id.as_bytes(), bootstrap_id.as_bytes())
    {
        let message = format!(
            "split brain: two clusters were bootstrapped separately. Node {} belongs to cluster \
             {bootstrap_id}, but this client previously connected to cluster {}. If the cluster was \
             rebuilt on purpose, restart the client. Otherwise, stop the nodes of one of the two clusters",
            gateway.local_node().node,
            String::from_utf8_lossy(client_bootstrap_id.as_bytes())
        );
        // Use NOT_READY, so that the client tries another node.
        let status = Status::from(ApiError::new(Reason::NotReady, message));
        return Box::pin(std::future::ready(Ok(status.into_http())));
    }
    let future = call(gateway, request);
    Box::pin(async move {
        let Ok(mut response) = future.await;
        if let Ok(bootstrap_id) = HeaderValue::try_from(bootstrap_id) {
            response.headers_mut().insert(BOOTSTRAP_ID_KEY, bootstrap_id);
        }
        Ok(response)
    })
}
