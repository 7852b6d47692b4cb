//! A tower service that admits each call and then builds the inner service with a gateway scoped to the caller.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use meridian_wire::{ApiError, FOUNDING_KEY, Reason, is_split_brain};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::gateway::Gateway;
use meridian_transport::connections::Connection;
use meridian_transport::metering::patience;

type Answer = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Authenticates each call and passes it to a service built by `service`.
#[derive(Clone)]
pub struct Door<F> {
    gateway: Gateway,
    service: F,
}

impl<F> Door<F> {
    pub fn new(gateway: &Gateway, service: F) -> Self {
        Self { gateway: gateway.clone(), service }
    }
}

impl<F: Fn(Gateway) -> S, S: NamedService> NamedService for Door<F> {
    const NAME: &'static str = S::NAME;
}

impl<F, S> Service<Request<Body>> for Door<F>
where
    F: Fn(Gateway) -> S,
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Answer>,
    S: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Answer {
        let from = request.extensions().get::<Connection>().and_then(Connection::remote_address);
        let deadline = patience(request.headers()).map(|timeout| Instant::now() + timeout * 4 / 5);
        let gateway = self.gateway.for_call(request.uri().path(), request.headers(), from);
        let admitted = gateway.admit_call(&request);
        match admitted.and_then(|admitted| admitted.check_unread(request.uri().path()).map(|()| admitted)) {
            Ok(gateway) => with_founding(gateway.with_deadline(deadline), request, |gateway, request| {
                gateway.answer_call(request, &self.service)
            }),
            Err(error) => Box::pin(std::future::ready(Ok(gateway.refuse_call(error)))),
        }
    }
}

/// Rejects a client that has talked to another bootstrap of this cluster, and adds this node's bootstrap id to the
/// response.
fn with_founding(
    gateway: Gateway,
    request: Request<Body>,
    call: impl FnOnce(Gateway, Request<Body>) -> Answer,
) -> Answer {
    let founded_at = gateway.catalog().state().founded_at().map_or(0, |at| at.0);
    let founding = format!("{}/{founded_at}", gateway.me().cluster);
    if let Some(theirs) = request.headers().get(FOUNDING_KEY)
        && is_split_brain(theirs.as_bytes(), founding.as_bytes())
    {
        let message = format!(
            "split brain: node {} belongs to cluster {founding}, but this client previously connected to \
             a separately bootstrapped cluster, {}. If the cluster was rebuilt on purpose, restart the \
             client. Otherwise, stop the nodes of one of the two clusters",
            gateway.me().node,
            String::from_utf8_lossy(theirs.as_bytes())
        );
        // Clients try another node after NOT_READY.
        let refusal = Status::from(ApiError::new(Reason::NotReady, message));
        return Box::pin(std::future::ready(Ok(refusal.into_http())));
    }
    let answer = call(gateway, request);
    Box::pin(async move {
        let Ok(mut response) = answer.await;
        if let Ok(founding) = HeaderValue::try_from(founding) {
            response.headers_mut().insert(FOUNDING_KEY, founding);
        }
        Ok(response)
    })
}
