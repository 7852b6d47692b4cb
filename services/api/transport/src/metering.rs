//! Limits open requests and the bytes of their messages before anything is decoded, so that a flood exhausts the budget
//! instead of memory.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::HeaderMap;
use meridian_wire::{ApiError, Reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body as TonicBody;

use crate::byte_budget::{ByteBudget, RETRY_AFTER};
use crate::call_limits::Call;
use crate::connections::Connection;
use crate::exchange::Unsent;
use crate::metrics::Metrics;
use crate::request_body::RequestBody;
use crate::request_messages::RequestMessages;
use crate::response_body::ResponseBody;

/// Parses the `grpc-timeout` header, which is up to eight digits and a unit.
pub fn patience(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let is_number = (1..=8).contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_digit());
    let number: u64 = digits.parse().ok().filter(|_| is_number)?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

fn expired(patience: Duration) -> ApiError {
    let message = format!(
        "the request did not complete within the client's deadline of {patience:?}; it may still take effect"
    );
    ApiError::new(Reason::DeadlineExceeded, message)
}

/// The tower layer for all services of the client listener.
#[derive(Clone)]
pub struct MeteringLayer {
    limit: usize,
    places: Arc<Semaphore>,
    budget: Arc<ByteBudget>,
    metrics: Arc<Metrics>,
}

impl MeteringLayer {
    /// Creates a layer that allows `limit` concurrent requests and charges their messages to `budget`.
    pub fn new(limit: usize, budget: Arc<ByteBudget>, metrics: Arc<Metrics>) -> Self {
        Self { limit, places: Arc::new(Semaphore::new(limit)), budget, metrics }
    }

    /// Acquires a slot for one request.
    ///
    /// # Errors
    /// OVERLOADED if all slots are in use.
    fn take_place(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        self.places.clone().try_acquire_owned().map_err(|_| {
            let limit = self.limit;
            ApiError::new(
                Reason::Overloaded,
                format!("this node has reached its limit of {limit} open requests; try again"),
            )
            .with("limit", limit)
            .retry_after(RETRY_AFTER)
        })
    }
}

impl<S> tower::Layer<S> for MeteringLayer {
    type Service = Metering<S>;

    fn layer(&self, inner: S) -> Metering<S> {
        Metering { inner, limits: self.clone() }
    }
}

/// See [`MeteringLayer`].
#[derive(Clone)]
pub struct Metering<S> {
    inner: S,
    limits: MeteringLayer,
}

impl<S> tower::Service<http::Request<TonicBody>> for Metering<S>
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
        // Health checks are answered on connections beyond the limit too.
        let refusal = (!request.uri().path().starts_with("/grpc.health."))
            .then(|| request.extensions().get::<Connection>()?.refusal())
            .flatten();
        let place = match refusal.map_or_else(|| self.limits.take_place(), Err) {
            Ok(place) => place,
            Err(error) => {
                self.limits.metrics.count_refusal(&error);
                let refusal = Status::from(error).into_http();
                return Box::pin(std::future::ready(Ok(refusal)));
            }
        };
        let (mut parts, body) = request.into_parts();
        let patience = patience(&parts.headers);
        let received = RequestMessages::default();
        parts.extensions.insert(received.clone());
        let unsent = parts.extensions.remove::<Unsent>();
        let (budget, metrics) = (self.limits.budget.clone(), self.limits.metrics.clone());
        let body = RequestBody::new(body, Call::of(parts.uri.path()), budget, metrics.clone(), received);
        let answer = self.inner.call(http::Request::from_parts(parts, TonicBody::new(body)));
        Box::pin(async move {
            let mut answer = match patience {
                Some(patience) => match tokio::time::timeout(patience, answer).await {
                    Ok(answer) => answer?,
                    Err(_) => {
                        let error = expired(patience);
                        metrics.count_refusal(&error);
                        return Ok(Status::from(error).into_http());
                    }
                },
                None => answer.await?,
            };
            let extensions = answer.extensions_mut();
            let (messages, kept) = (extensions.remove(), extensions.remove());
            // The slot is held until HTTP/2 has sent the whole response.
            Ok(answer.map(|body| TonicBody::new(ResponseBody::new(body, messages, kept, (place, unsent)))))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_is_read_as_grpc_writes_it() {
        let read = |text: &str| {
            patience(&HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), text.parse().unwrap())]))
        };
        for (text, expected) in [
            ("2H", Duration::from_secs(7200)),
            ("3M", Duration::from_secs(180)),
            ("99999999S", Duration::from_secs(99_999_999)),
            ("50m", Duration::from_millis(50)),
            ("50u", Duration::from_micros(50)),
            ("0n", Duration::ZERO),
        ] {
            assert_eq!(read(text), Some(expected), "{text}");
        }
        for text in ["", "S", "5", "5s", "-5S", "+5S", "123456789S", "5 S", "5é"] {
            assert_eq!(read(text), None, "{text}");
        }
        assert_eq!(patience(&HeaderMap::new()), None);
    }
}
