//! Audits mutating calls: records each request before it is applied, and its outcome afterwards.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use meridian_access::{AuditEvent, AuditStage, Call, KeyId, Resource, ResourceError};
use meridian_types::NodeId;
use meridian_wire::audit::{self, RequestResource, RequestSummary};
use meridian_wire::{ApiError, GRPC_PREFIX, NODE_KEY, REQUEST_ID_KEY, Reason};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use crate::audit::request::{AuditContext, NewKey, summarise, truncate};
use crate::gateway::Gateway;
use crate::gateway::incoming::Incoming;

/// Maximum length of an error message in an audit record.
const MESSAGE: usize = 500;

type Answer = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// The outcome of a call, as written to its audit record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    outcome: String,
    message: Option<String>,
}

impl Ended {
    pub fn of<T>(result: &Result<T, ApiError>) -> Self {
        result.as_ref().map_or_else(Self::with, |_| Self::well())
    }

    fn well() -> Self {
        Self { outcome: "OK".to_owned(), message: None }
    }

    /// The outcome of a no-op.
    fn unchanged() -> Self {
        Self { outcome: "UNCHANGED".to_owned(), message: None }
    }

    pub fn with(error: &ApiError) -> Self {
        Self::badly(error.reason.as_str().to_owned(), &error.message)
    }

    fn badly(outcome: String, message: &str) -> Self {
        Self { outcome, message: Some(truncate(message, MESSAGE)) }
    }

    fn with_status(status: &Status) -> Self {
        match ApiError::from_status(status) {
            Some(error) => Self::with(&error),
            None => Self::badly(format!("{:?}", status.code()), status.message()),
        }
    }

    /// Buffers a response to determine the outcome, and returns both.
    async fn of_answer(call: &Call, answer: Response<Body>) -> (Self, Response<Body>) {
        let error =
            |headers: &HeaderMap| Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
        if let Some(status) = error(answer.headers()) {
            return (Self::with_status(&status), answer);
        }
        let (parts, body) = answer.into_parts();
        let body = match body.collect().await {
            Ok(body) => body,
            Err(status) => return (Self::with_status(&status), status.into_http()),
        };
        let trailers = body.trailers().cloned();
        let bytes = body.to_bytes();
        let is_unchanged = audit::is_unchanged(call.path, bytes.slice(GRPC_PREFIX.min(bytes.len())..));
        let ended = match trailers.as_ref().and_then(error) {
            Some(status) => Self::with_status(&status),
            None if is_unchanged.unwrap_or(false) => Self::unchanged(),
            None => Self::well(),
        };
        (ended, Response::from_parts(parts, whole(bytes, trailers)))
    }

    /// Sets the outcome fields of an audit event.
    pub fn put_into(self, event: AuditEvent) -> AuditEvent {
        AuditEvent { outcome: Some(self.outcome), message: self.message, ..event }
    }
}

/// Rebuilds a response body from its buffered message and trailers.
fn whole(message: Bytes, trailers: Option<HeaderMap>) -> Body {
    let frames = std::iter::once(Frame::data(message)).chain(trailers.map(Frame::trailers));
    Body::new(StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>))))
}

impl Gateway {
    /// Returns a gateway that carries the call's audit context. Nothing is audited if authentication is disabled.
    pub fn for_call(&self, path: &str, headers: &HeaderMap, from: Option<SocketAddr>) -> Self {
        if !self.config().authentication {
            return self.clone();
        }
        self.with_incoming(Some(Incoming::new(path, headers, from, rand::random())))
    }

    /// Passes an admitted call to a service built for its caller, and audits the call if it is a change.
    pub(crate) fn answer_call<S>(self, request: Request<Body>, service: impl Fn(Self) -> S) -> Answer
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Answer>,
        S: Send + 'static,
    {
        let Some(incoming) = self.incoming() else { return service(self).call(request) };
        let request_id = incoming.request_id();
        let change = incoming.call.filter(|call| call.is_change && self.keeps_audit());
        let answer: Answer = match change {
            // Drop the audit context, so that a rejection is recorded as the change's outcome and not as a denial.
            Some(call) => {
                let mut service = service(self.with_incoming(None));
                Box::pin(self.change(call, request, move |request| service.call(request)))
            }
            // tonic services are always ready, so `poll_ready` is not needed.
            None => service(self).call(request),
        };
        Box::pin(async move { Ok(with_request_id(answer.await?, request_id)) })
    }

    /// Records that a call was not admitted, and builds its error response.
    pub(crate) fn refuse_call(&self, error: ApiError) -> Response<Body> {
        self.refused(&error);
        let request_id = self.incoming().and_then(|incoming| incoming.request_id());
        with_request_id(Status::from(error).into_http(), request_id)
    }

    /// Applies a change if the caller is authorized and the audit record can be stored.
    async fn change(
        self,
        call: &'static Call,
        request: Request<Body>,
        make: impl FnOnce(Request<Body>) -> Answer + Send + 'static,
    ) -> Result<Response<Body>, Infallible> {
        let (mut parts, body) = request.into_parts();
        let body = match body.collect().await {
            Ok(body) => body.to_bytes(),
            Err(status) => return Ok(status.into_http()),
        };
        let message = body.slice(GRPC_PREFIX.min(body.len())..);
        let new_key = NewKey(KeyId(rand::random()));
        let summary = match self.let_in(call, message, &parts.headers, new_key) {
            Ok(summary) => summary,
            Err(error) => return Ok(self.refuse_call(error)),
        };
        parts.extensions.insert(new_key);
        let RequestSummary { target, details, .. } = summary;
        let event = AuditEvent { on: Some(target), details, ..self.audit_event(AuditStage::Requested) };
        let request = Request::from_parts(parts, Body::new(Full::new(body)));
        // This future is not polled until the audit record is stored.
        let answer = async move {
            let Ok(answer) = make(request).await;
            Ended::of_answer(call, answer).await
        };
        // Spawned so that the change completes and its outcome is recorded even if the caller disconnects.
        let made =
            tokio::spawn(async move { self.recorded(event, answer, |(ended, _)| ended.clone()).await });
        let made = made.await.unwrap_or_else(|error| {
            Err(ApiError::new(Reason::Internal, format!("the change was interrupted: {error}")))
        });
        Ok(made.map_or_else(|error| Status::from(error).into_http(), |(_, answer)| answer))
    }

    /// Decodes and authorizes a change. A denied request is recorded as a denial, not as a change.
    fn let_in(
        &self,
        call: &Call,
        message: Bytes,
        headers: &HeaderMap,
        new_key: NewKey,
    ) -> Result<RequestSummary, ApiError> {
        let state = self.catalog().state();
        // The call may be addressed to a node in another region, with this node as a proxy.
        let named = headers.get(NODE_KEY).and_then(|id| id.to_str().ok()?.parse().ok()).map(NodeId);
        let region = named.and_then(|node| state.region(state.node(node)?.region)).map(|row| &row.name);
        let region = region.unwrap_or(&self.me().region).as_str();
        let mut summary = summarise(call, message, AuditContext { catalog: &state, region, new_key })?;
        match &summary.resource {
            RequestResource::Cluster => {}
            RequestResource::Tenant(tenant) => {
                let principal = self.admit(tenant)?;
                if tenant.is_empty() {
                    summary.target.insert_str(0, principal.tenant_name.as_str());
                }
            }
            // The request may omit the tenant, but the audit record always names it.
            RequestResource::Stream(stream) => {
                let (principal, name) = self.named(stream.as_ref())?;
                summary.target = format!("{}/{name}", principal.tenant_name);
            }
            RequestResource::Group(stream, group) => {
                let (principal, name, group) = self.named_group(stream.as_ref(), group)?;
                summary.target = format!("{}/{name}@{group}", principal.tenant_name);
            }
            RequestResource::Organisation(name) => self.may_as_owner(&state, name)?,
            RequestResource::Grant(resource) => {
                let bad = |error: ResourceError| ApiError::new(Reason::InvalidArgument, error.to_string());
                self.may(&resource.parse::<Resource>().map_err(bad)?)?;
            }
        }
        Ok(summary)
    }

    /// Writes the audit record, runs `change`, then records its outcome.
    ///
    /// # Errors
    /// AUDIT_UNAVAILABLE if the record cannot be stored. The change is not applied in that case.
    pub async fn recorded<T>(
        &self,
        event: AuditEvent,
        change: impl Future<Output = T>,
        ended: impl FnOnce(&T) -> Ended,
    ) -> Result<T, ApiError> {
        if let Err(error) = self.write_audit(&event).await {
            let error = event.on.iter().fold(error, |error, on| error.with("resource", on));
            self.refused(&error);
            return Err(error);
        }
        let made = change.await;
        let event = AuditEvent { stage: AuditStage::Completed, time_ms: self.clock().now().0, ..event };
        let event = ended(&made).put_into(event);
        self.write_outcome(event).await;
        Ok(made)
    }

    /// Records a denial by the node to which this node forwarded the call.
    pub fn note_refused_there(&self, answer: &Response<Body>) {
        if self.incoming().is_some()
            && let Some(error) =
                Status::from_header_map(answer.headers()).as_ref().and_then(ApiError::from_status)
        {
            self.note_refusal(&error);
        }
    }
}

fn with_request_id(mut answer: Response<Body>, id: Option<HeaderValue>) -> Response<Body> {
    if let Some(id) = id {
        answer.headers_mut().insert(REQUEST_ID_KEY, id);
    }
    answer
}

#[cfg(test)]
mod tests {
    use meridian_wire::{framed, v1};

    use super::*;

    async fn of(call: &str, answer: Response<Body>) -> (String, String) {
        let call = Call::of(&format!("/meridian.v1.{call}")).unwrap();
        let (Ended { outcome, message }, _) = Ended::of_answer(call, answer).await;
        (outcome, message.unwrap_or_default())
    }

    #[tokio::test]
    async fn an_answer_says_what_a_call_came_to() {
        let drain = "ClusterService/DrainNode";
        let refused = ApiError::new(Reason::CatalogRefused, "x".repeat(10_000));
        let (outcome, message) = of(drain, Status::from(refused).into_http()).await;
        assert_eq!((outcome.as_str(), message.chars().count()), ("CATALOG_REFUSED", MESSAGE + 1));
        let unknown = Status::unimplemented("no");
        assert_eq!(of(drain, unknown.clone().into_http()).await, ("Unimplemented".into(), "no".into()));
        assert_eq!(of(drain, Response::new(Body::empty())).await, ("OK".into(), String::new()));
        // The status may also arrive in the trailers.
        let late = whole(Bytes::new(), Some(unknown.into_http::<()>().into_parts().0.headers));
        assert_eq!(of(drain, Response::new(late)).await.0, "Unimplemented");
    }

    #[tokio::test]
    async fn what_was_so_before_is_told_from_what_was_done_and_the_answer_stays_whole() {
        for (deleted, outcome) in [(true, "OK"), (false, "UNCHANGED")] {
            let message = framed(&v1::DeleteTenantResponse { deleted });
            let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]);
            let call = Call::of("/meridian.v1.AccessService/DeleteTenant").unwrap();
            let answer = Response::new(whole(message.clone(), Some(trailers.clone())));
            let (ended, answer) = Ended::of_answer(call, answer).await;
            assert_eq!(ended.outcome, outcome);
            let body = answer.into_body().collect().await.unwrap();
            assert_eq!(body.trailers(), Some(&trailers));
            assert_eq!(body.to_bytes(), message);
        }
    }
}
