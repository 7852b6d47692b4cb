//! A gRPC channel that attaches credentials to each call and explains connection failures.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tonic::body::Body;
use tonic::codegen::{Service, StdError, http};
use tonic::{Code, Status, transport};

use super::dial::{Dialed, Obstacle, SPEAKS_TLS};
use super::founding::Founding;

/// A transport channel and the credentials sent on it.
#[derive(Clone)]
pub(crate) struct Channel {
    dialed: Dialed,
    authorization: Option<http::HeaderValue>,
    founding: Founding,
}

impl Channel {
    pub(super) fn new(dialed: Dialed, authorization: Option<http::HeaderValue>, founding: Founding) -> Self {
        Self { dialed, authorization, founding }
    }

    /// Returns the `Authorization` header sent on this channel.
    pub fn shows(&self) -> Option<http::HeaderValue> {
        self.authorization.clone()
    }
}

/// The pending response of a call on a [`Channel`].
pub(crate) struct Answer {
    answer: <transport::Channel as Service<http::Request<Body>>>::Future,
    obstacle: Obstacle,
    founding: Founding,
}

impl Future for Answer {
    type Output = Result<http::Response<Body>, StdError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = ready!(Pin::new(&mut self.answer).poll(context));
        let answer = answer.map_err(|error| explained(error, &self.obstacle));
        Poll::Ready(answer.and_then(|response| {
            self.founding.accept(response.headers())?;
            Ok(response)
        }))
    }
}

/// Replaces a generic "transport error" with its cause, if known.
fn explained(error: transport::Error, obstacle: &Obstacle) -> StdError {
    let status = Status::from_error(error.into());
    // tonic maps HTTP/2's INADEQUATE_SECURITY to this code.
    if status.code() == Code::PermissionDenied {
        obstacle.note(SPEAKS_TLS);
    }
    let Some(barred) = obstacle.found() else { return status.into() };
    let mut status = Status::unavailable(barred.to_string());
    status.set_source(Arc::new(barred));
    status.into()
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = Answer;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.dialed.transport.poll_ready(context).map_err(|error| explained(error, &self.dialed.obstacle))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(http::header::AUTHORIZATION, authorization.clone());
        }
        self.founding.attach(request.headers_mut());
        let answer = self.dialed.transport.call(request);
        Answer { answer, obstacle: self.dialed.obstacle.clone(), founding: self.founding.clone() }
    }
}
