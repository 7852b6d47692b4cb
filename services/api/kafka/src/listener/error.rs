//! Errors that end a connection, and their rate-limited logging.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::foreign_protocol::ForeignProtocol;
use crate::dispatch::DispatchError;

/// Minimum time between warnings for the same error. Clients reconnect immediately and hit it again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    /// The network failed, or the client disconnected abruptly.
    #[error("the connection was lost: {0}")]
    Io(#[from] io::Error),
    /// The client sent no request within the idle timeout.
    #[error("the connection was idle for {} s", .0.as_secs())]
    IdleTimeout(Duration),
    /// The client started a request but did not finish sending it in time.
    #[error("the client did not finish sending a request within {} s", .0.as_secs())]
    ReadTimeout(Duration),
    /// The request exceeds the size limit.
    #[error("the request is too large: {request_bytes} bytes, and the limit is {limit_bytes}")]
    RequestTooLarge {
        /// Request size that the client declared.
        request_bytes: usize,
        /// Maximum request size, in bytes.
        limit_bytes: usize,
    },
    /// The client does not use the Kafka protocol.
    #[error("the client uses {}, which this node serves on a different port", .0.name())]
    WrongProtocol(ForeignProtocol),
    /// The frame is too short to be a request.
    #[error("the client sent data that is not a Kafka request")]
    MalformedRequest,
    /// The request's API key or version is not among the supported ones, which the `versions` module lists.
    #[error(
        "Kafka API {api_key} version {version} is not supported; the client skipped or ignored ApiVersions"
    )]
    UnsupportedApi { api_key: i16, version: i16 },
    /// The client is not authenticated, and the response to its request has no error field in which to report the
    /// failure.
    #[error("the client was rejected: {0}")]
    Unauthenticated(#[from] ApiError),
    /// No response could be produced for the request.
    #[error(transparent)]
    Dispatch(#[from] DispatchError),
}

/// Logs connection errors. A repeated error is logged as a warning only once a minute.
#[derive(Debug, Default)]
pub(super) struct RateLimitedErrorLog(Mutex<Option<(String, Instant)>>);

impl RateLimitedErrorLog {
    pub fn record(&self, peer_address: SocketAddr, error: &ConnectionError) {
        let reason = error.to_string();
        if matches!(error, ConnectionError::Io(_) | ConnectionError::IdleTimeout(_))
            || !self.should_warn(&reason)
        {
            tracing::debug!(%peer_address, %reason, "a Kafka client connection ended");
        } else {
            tracing::warn!(%peer_address, %reason, "closed a Kafka client connection");
        }
    }

    fn should_warn(&self, reason: &str) -> bool {
        let mut last_warning = self.0.lock();
        let is_repeat = last_warning.as_ref().is_some_and(|(last_reason, logged_at)| {
            last_reason == reason && logged_at.elapsed() < LOG_REPEAT_INTERVAL
        });
        if !is_repeat {
            *last_warning = Some((reason.to_owned(), Instant::now()));
        }
        !is_repeat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warns_of_same_error_once_a_minute() {
        let log = RateLimitedErrorLog::default();
        assert!(log.should_warn("a") && !log.should_warn("a"));
        tokio::time::advance(LOG_REPEAT_INTERVAL).await;
        assert!(log.should_warn("a") && log.should_warn("b"));
    }
}
