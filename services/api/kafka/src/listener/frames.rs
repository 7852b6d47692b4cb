//! Splits a client's byte stream into request frames. A frame's length is checked before its body is read, and its
//! bytes count against the memory limit until it has been handled.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::door::Door;
use super::strangers::Stranger;
use super::trouble::Trouble;
use crate::bus::{Bus, Caller as _, Flow};

/// Kafka's default request size limit.
const MOST: usize = 100 * 1024 * 1024;
/// Lower than for Produce, because lists of names expand when decoded.
const MOST_WITHOUT_EVENTS: usize = 4 * 1024 * 1024;
/// Request size limit before the client has authenticated.
const MOST_OF_ANYBODY: usize = 64 * 1024;
/// A new connection that sends nothing for this long is closed, to free its slot.
const SPEAK_WITHIN: Duration = Duration::from_secs(10);
/// Base time for a started request to arrive in full.
const WHOLE_WITHIN: Duration = Duration::from_secs(10);
/// Added to `READ_TIMEOUT` for each MiB of the request.
const MORE_FOR_A_MIB: Duration = Duration::from_secs(1);
/// How long to keep reading after the node closes a connection. Otherwise a client that is still sending would get a
/// reset and lose the last response.
const LINGER: Duration = Duration::from_secs(1);
/// Large enough for most requests.
const READ_AT_ONCE: usize = 8 * 1024;
/// Size of the length prefix of each request.
const PREFIX: usize = 4;
/// Size of the Kafka API key, the first field of a request.
const KEY: usize = 2;

/// Returns the quota that a request waits for before it is read, if any. ShareFetch is throttled later, because it also
/// carries acknowledgements.
fn flow_of(key: i16) -> Option<Flow> {
    match ApiKey::try_from(key) {
        Ok(ApiKey::Produce) => Some(Flow::In),
        Ok(ApiKey::Fetch) => Some(Flow::Out),
        _ => None,
    }
}

/// A raw request without its length prefix.
pub(super) struct Frame {
    pub bytes: Bytes,
    /// The request's share of the node's request memory. `None` if the semaphore is closed.
    pub room: Option<OwnedSemaphorePermit>,
}

/// Reads request frames from a connection.
pub(super) struct Frames<'a, B: Bus, R> {
    door: &'a Door<B>,
    reader: R,
    /// Bytes received but not yet returned as a frame.
    came: BytesMut,
    has_spoken: bool,
}

impl<'a, B: Bus, R: AsyncRead + Unpin> Frames<'a, B, R> {
    pub fn new(reader: R, door: &'a Door<B>) -> Self {
        Self { door, reader, came: BytesMut::new(), has_spoken: false }
    }

    /// Returns the next frame, or `None` if the client has closed the connection.
    ///
    /// # Errors
    /// The reader can be used again after an idle timeout, but not after any other error.
    pub async fn next(&mut self) -> Result<Option<Frame>, Trouble> {
        let listener = self.door.listener();
        if self.came.is_empty() {
            // Release the buffer, which may have grown for a large request.
            self.came = BytesMut::new();
            let patience = if self.has_spoken { listener.settings.idle } else { SPEAK_WITHIN };
            if !timeout(patience, self.fill(1)).await.map_err(|_| Trouble::Silent(patience))?? {
                return Ok(None);
            }
            self.has_spoken = true;
        }
        self.fill_within(PREFIX, WHOLE_WITHIN).await?;
        let first = [self.came[0], self.came[1], self.came[2], self.came[3]];
        if let Some(stranger) = Stranger::of(first) {
            return Err(Trouble::Stranger(stranger));
        }
        let bytes = u32::from_be_bytes(first) as usize;
        let mut flow = None;
        if bytes >= KEY {
            self.fill_within(PREFIX + KEY, WHOLE_WITHIN).await?;
            flow = flow_of(i16::from_be_bytes([self.came[PREFIX], self.came[PREFIX + 1]]));
        }
        if bytes > MOST_OF_ANYBODY {
            let most = if flow == Some(Flow::In) { MOST } else { MOST_WITHOUT_EVENTS };
            let limit = most.min(listener.settings.request_bytes);
            if bytes > limit {
                return Err(Trouble::TooLarge { bytes, limit });
            }
            self.door.session(None)?;
        }
        // As in Kafka, mute a client that is over its quota. Do so before it reserves any memory.
        if let Some(flow) = flow
            && let Some(caller) = self.door.caller()
        {
            // A disconnect is not noticed while the client is muted, so apply the idle timeout.
            let idle = listener.settings.idle;
            timeout(idle, caller.until_turn(flow)).await.map_err(|_| Trouble::Silent(idle))?;
        }
        // `bytes` is within the limits checked above, and the semaphore is never closed.
        let room = listener.room.clone().acquire_many_owned(bytes as u32).await.ok();
        self.fill_within(PREFIX + bytes, WHOLE_WITHIN + MORE_FOR_A_MIB * (bytes >> 20) as u32).await?;
        self.came.advance(PREFIX);
        Ok(Some(Frame { bytes: self.came.split_to(bytes).freeze(), room }))
    }

    /// Reads until `bytes` are buffered. Returns `false` if the client closes the connection first.
    async fn fill(&mut self, bytes: usize) -> Result<bool, Trouble> {
        while self.came.len() < bytes {
            self.came.reserve(READ_AT_ONCE.max(bytes - self.came.len()));
            if self.reader.read_buf(&mut self.came).await? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn fill_within(&mut self, bytes: usize, patience: Duration) -> Result<(), Trouble> {
        match timeout(patience, self.fill(bytes)).await {
            Ok(Ok(true)) => Ok(()),
            Ok(Ok(false)) => Err(Trouble::Broken(std::io::ErrorKind::UnexpectedEof.into())),
            Ok(Err(trouble)) => Err(trouble),
            Err(_) => Err(Trouble::Slow(patience)),
        }
    }

    /// Discards input until the client closes its side or `LINGER_TIMEOUT` elapses.
    pub async fn linger(&mut self) {
        let reading = async {
            self.came.reserve(READ_AT_ONCE);
            while matches!(self.reader.read_buf(&mut self.came).await, Ok(1..)) {
                self.came.clear();
            }
        };
        let _ = timeout(LINGER, reading).await;
    }
}
