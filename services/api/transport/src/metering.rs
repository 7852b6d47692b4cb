//! Limits the number of open requests and the total size of their messages before anything is decoded, so that a flood
//! of requests cannot exhaust the node's memory.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::HeaderMap;
use meridian_wire::{ApiError, Reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body as TonicBody;

use crate::byte_budget::{ByteBudget, SUGGESTED_RETRY_DELAY};
use crate::call_limits::CallKind;
use crate::connections::Connection;
use crate::exchange::UnsentResponseGuard;
use crate::metrics::Metrics;
use crate::request_body::RequestBody;
use crate::request_messages::RequestMessages;
use crate::response_body::ResponseBody;

/// Parses the `grpc-timeout` header, which is up to eight digits and a unit.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let header_value = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = header_value.split_at_checked(header_value.len().checked_sub(1)?)?;
    let is_number = (1..=8).contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_digit());
    let timeout_value: u64 = digits.parse().ok().filter(|_| is_number)?;
    Some(match unit {
        "H" => Duration::from_secs(timeout_value * 3600),
        "M" => Duration::from_secs(timeout_value * 60),
        "S" => Duration::from_secs(timeout_value),
        "m" => Duration::from_millis(timeout_value),
        "u" => Duration::from_micros(timeout_value),
        "n" => Duration::from_nanos(timeout_value),
        _ => return None,
    })
}

fn deadline_exceeded_error(timeout: Duration) -> ApiError {
    let message = format!(
        "the request did not complete within the client's deadline of {timeout:?}; it may still take effect"
    );
    ApiError::new(Reason::DeadlineExceeded, message)
}

/// A tower layer that limits open requests and their memory for all services of the client listener.
#[derive(Clone)]
pub struct RequestLimitLayer {
    max_open_requests: usize,
    request_permits: Arc<Semaphore>,
    memory_budget: Arc<ByteBudget>,
    metrics: Arc<Metrics>,
}

impl RequestLimitLayer {
    /// Creates a layer that allows `max_open_requests` concurrent requests and charges their messages to `budget`.
    pub fn new(max_open_requests: usize, memory_budget: Arc<ByteBudget>, metrics: Arc<Metrics>) -> Self {
        Self {
            max_open_requests,
            request_permits: Arc::new(Semaphore::new(max_open_requests)),
            memory_budget,
            metrics,
        }
    }

    /// Acquires a slot for one request.
    ///
    /// # Errors
    /// OVERLOADED if all slots are in use.
    fn acquire_request_permit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        self.request_permits.clone().try_acquire_owned().map_err(|_| {
            let max_open_requests = self.max_open_requests;
            ApiError::new(
                Reason::Overloaded,
                format!("this node has reached its limit of {max_open_requests} open requests; try again"),
            )
            .with("limit", max_open_requests)
            .retry_after(SUGGESTED_RETRY_DELAY)
        })
    }
}

impl<S> tower::Layer<S> for RequestLimitLayer {
    type Service = RequestLimitService<S>;

    fn layer(&self, inner: S) -> RequestLimitService<S> {
        RequestLimitService { inner, layer: self.clone() }
    }
}

/// A service wrapped by [`RequestLimitLayer`], which limits open requests and their memory.
#[derive(Clone)]
pub struct RequestLimitService<S> {
    inner: S,
    layer: RequestLimitLayer,
}

impl<S> tower::Service<http::Request<TonicBody>> for RequestLimitService<S>
where
    S: tower::Service<http::Request<TonicBody>, Response = http::Response<TonicBody>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<TonicBody>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<TonicBody>) -> Self::Future {
        // Health checks are answered even on connections that exceed the connection limit.
        let rejection = (!request.uri().path().starts_with("/grpc.health."))
            .then(|| request.extensions().get::<Connection>()?.rejection_error())
            .flatten();
        let request_slot = match rejection.map_or_else(|| self.layer.acquire_request_permit(), Err) {
            Ok(request_slot) => request_slot,
            Err(error) => {
                self.layer.metrics.count_rejection(&error);
                let rejection = Status::from(error).into_http();
                return Box::pin(std::future::ready(Ok(rejection)));
            }
        };
        let (mut parts, body) = request.into_parts();
        let timeout = grpc_timeout(&parts.headers);
        let request_messages = RequestMessages::default();
        parts.extensions.insert(request_messages.clone());
        let unsent_guard = parts.extensions.remove::<UnsentResponseGuard>();
        let (budget, metrics) = (self.layer.memory_budget.clone(), self.layer.metrics.clone());
        let body = RequestBody::new(
            body,
            CallKind::from_path(parts.uri.path()),
            budget,
            metrics.clone(),
            request_messages,
        );
        let response = self.inner.call(http::Request::from_parts(parts, TonicBody::new(body)));
        Box::pin(async move {
            let mut response = match timeout {
                Some(timeout) => match tokio::time::timeout(timeout, response).await {
                    Ok(response) => response?,
                    Err(_) => {
                        let error = deadline_exceeded_error(timeout);
                        metrics.count_rejection(&error);
                        return Ok(Status::from(error).into_http());
                    }
                },
                None => response.await?,
            };
            let extensions = response.extensions_mut();
            let (messages, memory) = (extensions.remove(), extensions.remove());
            // The response body owns the request slot, so that it is released only when HTTP/2 has sent the whole
            // response.
            Ok(response.map(|body| {
                TonicBody::new(ResponseBody::new(body, messages, memory, (request_slot, unsent_guard)))
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_grpc_timeout_header() {
        let parse_timeout = |text: &str| {
            grpc_timeout(&HeaderMap::from_iter([(
                "grpc-timeout".parse().unwrap(),
                text.as_bytes().try_into().unwrap(),
            )]))
        };
        for (text, expected) in [
            ("2H", Duration::from_secs(7200)),
            ("3M", Duration::from_secs(180)),
            ("99999999S", Duration::from_secs(99_999_999)),
            ("50m", Duration::from_millis(50)),
            ("50u", Duration::from_micros(50)),
            ("0n", Duration::ZERO),
        ] {
            assert_eq!(parse_timeout(text), Some(expected), "{text}");
        }
        for text in ["", "S", "5", "5s", "-5S", "+5S", "123456789S", "5 S", "5é"] {
            assert_eq!(parse_timeout(text), None, "{text}");
        }
        assert_eq!(grpc_timeout(&HeaderMap::new()), None);
    }
}
