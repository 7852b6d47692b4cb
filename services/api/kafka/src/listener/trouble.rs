//! Why a connection ends that neither side wanted to end, and what is logged of it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::strangers::Stranger;
use crate::dispatch::Unanswered;

/// How long the same trouble is not logged again. Clients connect anew at once, and meet it again.
const SAY_AGAIN: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Debug, thiserror::Error)]
pub(super) enum Trouble {
    /// The network, or the client without a goodbye.
    #[error("the connection was lost: {0}")]
    Broken(#[from] io::Error),
    /// Nothing was asked for a long time.
    #[error("the connection was idle for {} s", .0.as_secs())]
    Silent(Duration),
    /// A request began, and did not end in time.
    #[error("the client did not finish sending a request within {} s", .0.as_secs())]
    Slow(Duration),
    /// Too much at once.
    #[error("the request is too large: {bytes} bytes, and the limit is {limit}")]
    TooLarge {
        /// What the client announces.
        bytes: usize,
        /// What it may have.
        limit: usize,
    },
    /// No client of Kafka.
    #[error("the client uses {}, which this node serves on a different port", .0.protocol())]
    Stranger(Stranger),
    /// Too short to be a request.
    #[error("the client sent data that is not a Kafka request")]
    NoRequest,
    /// A request that is not in `versions`.
    #[error("Kafka API {key} version {version} is not supported; the client skipped or ignored ApiVersions")]
    NotOffered {
        /// Kafka's number of the request.
        key: i16,
        /// Its version.
        version: i16,
    },
    /// The client is not let in, and its request has no room to say so.
    #[error("the client was rejected: {0}")]
    NotLetIn(#[from] ApiError),
    /// See there.
    #[error(transparent)]
    Unanswered(#[from] Unanswered),
}

/// Logs what ends connections, the same once a minute.
#[derive(Debug, Default)]
pub(super) struct Log(Mutex<Option<(String, Instant)>>);

impl Log {
    /// Takes note.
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
