//! A service behind the door: made for each call, with a gateway that acts for its caller alone.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::gateway::Gateway;
use crate::transport::connections::Connection;

type Answer = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Lets calls in to what `service` makes.
#[derive(Clone)]
pub(crate) struct Door<F> {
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
        let gateway = self.gateway.for_call(request.uri().path(), request.headers(), from);
        let admitted = gateway.admit_call(&request);
        match admitted.and_then(|admitted| admitted.check_unread(request.uri().path()).map(|()| admitted)) {
            Ok(gateway) => gateway.answer_call(request, &self.service),
            Err(error) => Box::pin(std::future::ready(Ok(gateway.refuse_call(error)))),
        }
    }
}
