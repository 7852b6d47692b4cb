//! Errors that end a connection, and their rate-limited logging.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::strangers::Stranger;
use crate::dispatch::Unanswered;

/// Minimum time between warnings for the same error. Clients reconnect immediately and hit it again.
const SAY_AGAIN: Duration = Duration::from_secs(60);

/// The reason why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
pub(super) enum Trouble {
    /// The network failed, or the client disconnected abruptly.
    #[error("the connection was lost: {0}")]
    Broken(#[from] io::Error),
    /// The client sent no request within the idle timeout.
    #[error("the connection was idle for {} s", .0.as_secs())]
    Silent(Duration),
    /// The client started a request but did not finish sending it in time.
    #[error("the client did not finish sending a request within {} s", .0.as_secs())]
    Slow(Duration),
    /// The request exceeds the size limit.
    #[error("the request is too large: {bytes} bytes, and the limit is {limit}")]
    TooLarge {
        /// Request size that the client declared.
        bytes: usize,
        /// Maximum request size, in bytes.
        limit: usize,
    },
    /// The client does not use the Kafka protocol.
    #[error("the client uses {}, which this node serves on a different port", .0.protocol())]
    Stranger(Stranger),
    /// The frame is too short to be a request.
    #[error("the client sent data that is not a Kafka request")]
    NoRequest,
    /// The API key or version is not listed in `versions`.
    #[error("Kafka API {key} version {version} is not supported; the client skipped or ignored ApiVersions")]
    NotOffered {
        key: i16,
        version: i16,
    },
    /// The client is not authenticated, and the response has no field to report that.
    #[error("the client was rejected: {0}")]
    NotLetIn(#[from] ApiError),
    /// No response could be produced for the request.
    #[error(transparent)]
    Unanswered(#[from] Unanswered),
}

/// Logs connection errors. A repeated error is logged as a warning only once a minute.
#[derive(Debug, Default)]
pub(super) struct Log(Mutex<Option<(String, Instant)>>);

impl Log {
    pub fn note(&self, from: SocketAddr, trouble: &Trouble) {
        let why = trouble.to_string();
        if matches!(trouble, Trouble::Broken(_) | Trouble::Silent(_)) || !self.is_news(&why) {
            tracing::debug!(%from, %why, "a Kafka client connection ended");
        } else {
            tracing::warn!(%from, %why, "closed a Kafka client connection");
        }
    }

    fn is_news(&self, why: &str) -> bool {
        let mut said = self.0.lock();
        let is_old = said.as_ref().is_some_and(|(last, at)| last == why && at.elapsed() < SAY_AGAIN);
        if !is_old {
            *said = Some((why.to_owned(), Instant::now()));
        }
        !is_old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_same_is_said_once_a_minute() {
        let log = Log::default();
        assert!(log.is_news("a") && !log.is_news("a"));
        tokio::time::advance(SAY_AGAIN).await;
        assert!(log.is_news("a") && log.is_news("b"));
    }
}
