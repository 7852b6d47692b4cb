//! Routes the client listener's requests, and serves HTTP publishes by calling the gRPC service in process.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use http::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use http::request::Parts;
use http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use meridian_gateway::Gateway;
use meridian_gateway::gateway::observed_clients::ClientSoftware;
use meridian_gateway::publish::once::BatchUnderOneKey;
use meridian_transport::call_limits::CallKind;
use meridian_transport::listener::MAX_HEADER_BYTES;
use meridian_transport::metering::RequestLimitService;
use meridian_transport::request_messages::{RequestMessage, RequestMessages};
use meridian_wire::{ApiError, GRPC_PREFIX_BYTES, Message as _, REQUEST_ID_KEY, Reason, v1};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::{Layer as _, Service};

use crate::error::HttpError;
use crate::idempotency::{KeyScope, PublishCall};
use crate::request::{MAX_BODY_BYTES, OPENAPI_PATH, PublishHead, is_from_web_page};
use crate::response::{error_response, json_response, results_response};

/// Time allowed to receive a body. As in gRPC, one second is added for each MiB.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

const PUBLISH_PATH: &str = "/meridian.v1.EventService/Publish";
const PUBLISH_ONCE_PATH: &str = "/meridian.v1.EventService/PublishOnce";
/// tonic decodes only this empty message. See `RequestMessages`.
const PLACEHOLDER_MESSAGE: Bytes = Bytes::from_static(&[0; GRPC_PREFIX_BYTES]);

/// Serves gRPC calls and HTTP publishes, within the same request and memory limits.
#[derive(Clone)]
pub struct ClientService {
    grpc: RequestLimitService<Routes>,
    http: Arc<HttpApi>,
}

impl ClientService {
    pub fn new(gateway: &Gateway, routes: Routes) -> Self {
        let grpc = gateway.metering().layer(routes.clone());
        Self { grpc, http: Arc::new(HttpApi { gateway: gateway.clone(), routes }) }
    }
}

impl Service<Request<Body>> for ClientService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.grpc.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if is_grpc(&request) {
            return self.grpc.call(request);
        }
        let is_head = request.method() == Method::HEAD;
        // The body bypasses the limit layer, which would parse it as gRPC.
        let (mut body, api) = (std::mem::take(request.body_mut()), self.http.clone());
        request.headers_mut().remove("grpc-timeout");
        let handler = tower::service_fn(move |request: Request<Body>| {
            let response = api.clone().respond(request.into_parts().0, std::mem::take(&mut body)).boxed();
            response.map(|response| Ok::<_, Infallible>(response.map(Body::new)))
        });
        let response = self.http.gateway.metering().layer(handler).call(request);
        Box::pin(async move {
            let Ok(response) = response.await;
            let response = match check_grpc_status(response.headers()) {
                Ok(()) => response,
                Err(rejection) => error_response(&rejection.into()).map(Body::new),
            };
            Ok(if is_head { response.map(|_| Body::empty()) } else { response })
        })
    }
}

/// Rejects a request in its own protocol. An HTTP client would take a gRPC error, whose status is 200, for a success.
pub fn rejection_response(request: &Request<Body>, error: ApiError) -> Response<Body> {
    if is_grpc(request) {
        Status::from(error).into_http()
    } else {
        error_response(&error.into()).map(Body::new)
    }
}

/// Released nodes accepted gRPC calls with any content type, so it is required only of web pages, which cannot set it
/// without a CORS preflight.
fn is_grpc(request: &Request<Body>) -> bool {
    let (headers, path) = (request.headers(), request.uri().path());
    let has_grpc_type =
        headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    let has_grpc_path = path.starts_with("/meridian.") || path.starts_with("/grpc.");
    request.version() == Version::HTTP_2
        && !path.starts_with("/v1/")
        && (has_grpc_type || (has_grpc_path && !is_from_web_page(headers)))
}

struct HttpApi {
    gateway: Gateway,
    routes: Routes,
}

impl HttpApi {
    async fn respond(self: Arc<Self>, head: Parts, body: Body) -> Response<String> {
        if head.method == Method::GET && head.uri.path() == OPENAPI_PATH {
            return json_response(include_str!("../openapi.json").to_owned());
        }
        let publish = match PublishHead::parse(&head) {
            Ok(publish) => publish,
            Err(error) => return self.reject(&error),
        };
        // Unset if the call is rejected before it reads its message, for example because authentication fails.
        let read_result = Arc::new(OnceLock::<Result<(), HttpError>>::new());
        let (api, result_slot) = (self.clone(), read_result.clone());
        let (keyed_message_tx, mut keyed_message) = oneshot::channel();
        let messages = RequestMessages::from_extensions(&head.extensions);
        let lazy_frame = async move {
            let result = api.read_message(publish, body).await;
            let _ = result_slot.set(result.as_ref().map(drop).map_err(HttpError::clone));
            match result.map_err(|error| Status::from(error.cause))? {
                (message, None) => {
                    messages.push(message);
                    Ok(Frame::data(PLACEHOLDER_MESSAGE))
                }
                // The caller is authenticated before the body is read, but only the body shows which RPC it needs.
                (message, Some(keys)) => {
                    let _ = keyed_message_tx.send((message, keys));
                    Err(Status::aborted("the request continues as PublishOnce"))
                }
            }
        };
        let lazy_body = Body::new(StreamBody::new(lazy_frame.boxed().into_stream()));
        let Ok(mut reply) = self.routes.clone().call(grpc_call(&head, PUBLISH_PATH, lazy_body)).await;
        if let Ok((message, keys)) = keyed_message.try_recv() {
            RequestMessages::from_extensions(&head.extensions).push(message);
            let mut call = grpc_call(&head, PUBLISH_ONCE_PATH, Body::new(Full::new(PLACEHOLDER_MESSAGE)));
            if keys == KeyScope::Batch {
                call.extensions_mut().insert(BatchUnderOneKey);
            }
            let Ok(keyed_reply) = self.routes.clone().call(call).await;
            reply = keyed_reply;
        }
        let (reply, reply_body) = reply.into_parts();
        let mut response = match (read_results(&reply.headers, reply_body).await, read_result.get()) {
            (_, Some(Err(error))) => self.reject(error),
            (Ok(results), _) => results_response(results),
            (Err(error), Some(Ok(()))) => error_response(&HttpError::from_publish(error)),
            (Err(error), None) => error_response(&error.into()),
        };
        if let Some(id) = reply.headers.get(REQUEST_ID_KEY) {
            response.headers_mut().insert(REQUEST_ID_KEY, id.clone());
        }
        // The extensions hold the memory reservation of a large response.
        *response.extensions_mut() = reply.extensions;
        response
    }

    fn reject(&self, error: &HttpError) -> Response<String> {
        self.gateway.metrics().count_rejection(&error.cause);
        error_response(error)
    }

    /// Reserves memory for the whole body, so that half-read bodies cannot block each other, and then decodes it.
    async fn read_message(
        &self,
        head: PublishHead,
        body: Body,
    ) -> Result<(RequestMessage, Option<KeyScope>), HttpError> {
        let max_bytes = head.content_length.unwrap_or(MAX_BODY_BYTES);
        if max_bytes > MAX_BODY_BYTES {
            return Err(HttpError::too_large("bytes", MAX_BODY_BYTES));
        }
        let budget = self.gateway.request_memory_budget();
        // The message also contains the stream's name and, in binary mode, the attributes from the headers.
        let reserved_bytes =
            CallKind::Publish.required_permit_bytes(max_bytes as u64)? + u64::from(MAX_HEADER_BYTES);
        let mut permit = budget.acquire_with_timeout(reserved_bytes, "requests").await?;
        let timeout = BODY_TIMEOUT + Duration::from_secs(max_bytes as u64 >> 20);
        let body = tokio::time::timeout(timeout, read_body(body, max_bytes)).await.map_err(|_| {
            let message =
                format!("the request body did not arrive within {timeout:?}; try again, or send less");
            HttpError::new(StatusCode::REQUEST_TIMEOUT, message)
        })??;
        let (bytes, keys) = match head.with_body(body)? {
            PublishCall::Publish(request) => (Bytes::from(request.encode_to_vec()), None),
            PublishCall::PublishOnce(request, keys) => (Bytes::from(request.encode_to_vec()), Some(keys)),
        };
        let needed_bytes = CallKind::Publish.required_permit_bytes(bytes.len() as u64)?;
        if needed_bytes > reserved_bytes {
            permit.merge(budget.acquire_with_timeout(needed_bytes - reserved_bytes, "requests").await?);
        }
        Ok((RequestMessage { bytes, memory_permit: permit.split(needed_bytes) }, keys))
    }
}

async fn read_body(mut body: Body, max_bytes: usize) -> Result<Bytes, HttpError> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| {
            HttpError::bad_request("the request body is truncated or malformed; send it again")
        })?;
        let chunk = frame.into_data().unwrap_or_default();
        if bytes.len() + chunk.len() > max_bytes {
            return Err(HttpError::too_large("bytes", max_bytes));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.into())
}

/// Builds the gRPC request. It inherits the connection, with its client certificate, but no cookies.
fn grpc_call(head: &Parts, path: &'static str, body: Body) -> Request<Body> {
    let mut call = Request::new(body);
    *call.method_mut() = Method::POST;
    *call.uri_mut() = Uri::from_static(path);
    *call.extensions_mut() = head.extensions.clone();
    for name in [AUTHORIZATION, HeaderName::from_static(REQUEST_ID_KEY)] {
        if let Some(value) = head.headers.get(&name) {
            call.headers_mut().insert(name, value.clone());
        }
    }
    let client = ClientSoftware::new("http");
    client.set_client_id(
        head.headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default(),
    );
    call.extensions_mut().insert(Arc::new(client));
    call
}

async fn read_results(headers: &HeaderMap, body: Body) -> Result<Vec<v1::EventResult>, ApiError> {
    check_grpc_status(headers)?;
    let frame = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let response =
        frame.get(GRPC_PREFIX_BYTES..).and_then(|message| v1::PublishResponse::decode(message).ok());
    response.map(|response| response.results).ok_or_else(|| {
        ApiError::new(Reason::Internal, "cannot read the response of Publish; send fewer events")
    })
}

fn check_grpc_status(headers: &HeaderMap) -> Result<(), ApiError> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(ApiError::from_status(&status)
            .unwrap_or_else(|| ApiError::new(Reason::Internal, status.message()))),
        _ => Ok(()),
    }
}
