//! Splits a client's byte stream into request frames. A frame's length is checked before its body is read, and its
//! bytes count against the memory limit until it has been handled.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::FutureExt as _;
use kafka_protocol::messages::ApiKey;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::auth::ConnectionAuth;
use super::error::ConnectionError;
use super::foreign_protocol::ForeignProtocol;
use crate::backend::{Backend, Caller as _, QuotaDirection};
use crate::client_library::ClientLibrary;
use crate::produce_request::DEDICATED_BUFFER_THRESHOLD_BYTES;

/// Kafka's default request size limit.
const MAX_PRODUCE_REQUEST_BYTES: usize = 100 * 1024 * 1024;
/// Size limit of requests other than Produce. It is lower because lists of names expand when decoded.
const MAX_NON_PRODUCE_REQUEST_BYTES: usize = 4 * 1024 * 1024;
/// Request size limit before the client has authenticated.
const MAX_UNAUTHENTICATED_REQUEST_BYTES: usize = 64 * 1024;
/// A new connection that sends nothing for this long is closed, to free its slot.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout after librdkafka has sent AddOffsetsToTxn. If its group's coordinator has left the broker list, it does
/// not send the offsets until one of its connections opens or closes (librdkafka issue 5511). A producer that is merely slow
/// to commit reconnects.
const IDLE_TIMEOUT_AFTER_ADD_OFFSETS: Duration = Duration::from_secs(3);
/// Time allowed for the rest of a request to arrive once it has started, before `READ_TIMEOUT_PER_MIB` is added.
const BASE_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Added to `BASE_READ_TIMEOUT` for each MiB of the request.
const READ_TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);
/// How long to keep reading after the node closes a connection. Otherwise a client that is still sending would get a
/// reset and lose the last response.
const CLOSE_LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum buffer space reserved for each socket read, enough for most requests.
const READ_BUFFER_BYTES: usize = 8 * 1024;
/// How far to read past a request to find the end of its connection.
const MAX_READ_AHEAD_BYTES: usize = 32 * 1024;
/// Size of the length prefix of each request.
const LENGTH_PREFIX_BYTES: usize = 4;
/// Size of the Kafka API key, the first field of a request.
const KAFKA_API_KEY_FIELD_BYTES: usize = 2;

/// Returns the quota, if any, that can delay reading a request of this type from the connection. ShareFetch has none
/// here and is throttled after it is read, because it also carries acknowledgements.
fn quota_direction(api_key: i16) -> Option<QuotaDirection> {
    match ApiKey::try_from(api_key) {
        Ok(ApiKey::Produce) => Some(QuotaDirection::Produce),
        Ok(ApiKey::Fetch) => Some(QuotaDirection::Fetch),
        _ => None,
    }
}

/// A raw request without its length prefix.
pub(super) struct RequestFrame {
    pub bytes: Bytes,
    /// The request's share of the node's request memory. `None` if the semaphore is closed.
    pub memory_permit: Option<OwnedSemaphorePermit>,
}

/// Reads request frames from a connection.
pub(super) struct FrameReader<'a, B: Backend, R> {
    auth: &'a ConnectionAuth<B>,
    reader: R,
    /// Bytes received but not yet returned as a frame.
    buffer: BytesMut,
    /// How long to wait for the next request.
    idle_timeout: Duration,
}

impl<'a, B: Backend, R: AsyncRead + Unpin> FrameReader<'a, B, R> {
    pub fn new(reader: R, auth: &'a ConnectionAuth<B>) -> Self {
        Self { auth, reader, buffer: BytesMut::new(), idle_timeout: FIRST_BYTE_TIMEOUT }
    }

    /// Returns the next frame, or `None` if the client has closed the connection.
    ///
    /// # Errors
    /// The reader can be used again after an idle timeout, but not after any other error.
    pub async fn next(&mut self) -> Result<Option<RequestFrame>, ConnectionError> {
        let listener = self.auth.listener();
        if self.buffer.is_empty() {
            // Release the buffer, so that an idle connection holds a small one.
            self.buffer = BytesMut::new();
            let time_limit = self.idle_timeout;
            if !timeout(time_limit, self.fill_buffer(1))
                .await
                .map_err(|_| ConnectionError::IdleTimeout(time_limit))??
            {
                return Ok(None);
            }
        }
        self.idle_timeout = listener.settings.idle_timeout;
        self.fill_with_timeout(LENGTH_PREFIX_BYTES, BASE_READ_TIMEOUT).await?;
        let length_prefix = [self.buffer[0], self.buffer[1], self.buffer[2], self.buffer[3]];
        if let Some(foreign) = ForeignProtocol::detect(length_prefix) {
            return Err(ConnectionError::WrongProtocol(foreign));
        }
        let request_len = u32::from_be_bytes(length_prefix) as usize;
        let mut traffic_direction = None;
        if request_len >= KAFKA_API_KEY_FIELD_BYTES {
            self.fill_with_timeout(LENGTH_PREFIX_BYTES + KAFKA_API_KEY_FIELD_BYTES, BASE_READ_TIMEOUT)
                .await?;
            let api_key = (&self.buffer[LENGTH_PREFIX_BYTES..]).get_i16();
            traffic_direction = quota_direction(api_key);
            if api_key == ApiKey::AddOffsetsToTxn as i16 && self.auth.library() == ClientLibrary::Librdkafka {
                self.idle_timeout = self.idle_timeout.min(IDLE_TIMEOUT_AFTER_ADD_OFFSETS);
            }
        }
        if request_len > MAX_UNAUTHENTICATED_REQUEST_BYTES {
            let api_limit_bytes = if traffic_direction == Some(QuotaDirection::Produce) {
                MAX_PRODUCE_REQUEST_BYTES
            } else {
                MAX_NON_PRODUCE_REQUEST_BYTES
            };
            let limit_bytes = api_limit_bytes.min(listener.settings.max_pending_request_bytes);
            if request_len > limit_bytes {
                return Err(ConnectionError::RequestTooLarge { request_bytes: request_len, limit_bytes });
            }
            self.auth.session(None)?;
        }
        // As in Kafka, stop reading from a client that is over its quota, before its request reserves any memory.
        if let Some(traffic_direction) = traffic_direction
            && let Some(caller) = self.auth.caller()
        {
            // Limit the wait for quota to the idle timeout, because a disconnect is not noticed while reading is
            // paused.
            let idle_timeout = listener.settings.idle_timeout;
            timeout(idle_timeout, caller.wait_for_quota(traffic_direction))
                .await
                .map_err(|_| ConnectionError::IdleTimeout(idle_timeout))?;
        }
        // The `bytes` requested are within the limits checked above. Acquiring fails only on a closed semaphore, and
        // this semaphore is never closed.
        let memory_permit =
            listener.request_memory_budget.clone().acquire_many_owned(request_len as u32).await.ok();
        self.buffer.advance(LENGTH_PREFIX_BYTES);
        let time_limit = BASE_READ_TIMEOUT + READ_TIMEOUT_PER_MIB * (request_len >> 20) as u32;
        let bytes = if request_len < DEDICATED_BUFFER_THRESHOLD_BYTES {
            self.fill_with_timeout(request_len, time_limit).await?;
            self.buffer.split_to(request_len)
        } else {
            let read_result = timeout(time_limit, self.read_into_new_buffer(request_len)).await;
            read_result.map_err(|_| ConnectionError::ReadTimeout(time_limit))??
        };
        Ok((!self.is_abandoned(&bytes)).then(|| RequestFrame { bytes: bytes.freeze(), memory_permit }))
    }

    /// Whether the request could undo what its client has done in another region since it disconnected. A node that was
    /// frozen finds such requests in its sockets.
    fn is_abandoned(&mut self, mut request: &[u8]) -> bool {
        use ApiKey::{EndTxn, InitProducerId, OffsetCommit, TxnOffsetCommit};
        let api_key = request.try_get_i16().ok().and_then(|key| ApiKey::try_from(key).ok());
        matches!(api_key, Some(EndTxn | InitProducerId | OffsetCommit | TxnOffsetCommit))
            && self.auth.caller().is_some_and(|caller| caller.domain_term().is_some())
            && matches!(self.fill_buffer(MAX_READ_AHEAD_BYTES).now_or_never(), Some(Ok(false) | Err(_)))
    }

    /// Returns the next `len` bytes in a buffer that holds nothing else.
    async fn read_into_new_buffer(&mut self, len: usize) -> Result<BytesMut, ConnectionError> {
        let mut bytes = BytesMut::with_capacity(len);
        let buffered_bytes = self.buffer.len().min(len);
        bytes.put_slice(&self.buffer.split_to(buffered_bytes));
        while bytes.len() < len {
            let missing_bytes = len - bytes.len();
            if self.reader.read_buf(&mut (&mut bytes).limit(missing_bytes)).await? == 0 {
                return Err(ConnectionError::Io(std::io::ErrorKind::UnexpectedEof.into()));
            }
        }
        Ok(bytes)
    }

    /// Reads until `bytes` are buffered. Returns `false` if the client closes the connection first.
    async fn fill_buffer(&mut self, bytes: usize) -> Result<bool, ConnectionError> {
        while self.buffer.len() < bytes {
            self.buffer.reserve(READ_BUFFER_BYTES.max(bytes - self.buffer.len()));
            if self.reader.read_buf(&mut self.buffer).await? == 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn fill_with_timeout(&mut self, bytes: usize, time_limit: Duration) -> Result<(), ConnectionError> {
        match timeout(time_limit, self.fill_buffer(bytes)).await {
            Ok(Ok(true)) => Ok(()),
            Ok(Ok(false)) => Err(ConnectionError::Io(std::io::ErrorKind::UnexpectedEof.into())),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(ConnectionError::ReadTimeout(time_limit)),
        }
    }

    /// Discards input until the client closes its side or `CLOSE_LINGER_TIMEOUT` elapses.
    pub async fn discard_input_until_close(&mut self) {
        let discard_input = async {
            self.buffer.reserve(READ_BUFFER_BYTES);
            while matches!(self.reader.read_buf(&mut self.buffer).await, Ok(1..)) {
                self.buffer.clear();
            }
        };
        let _ = timeout(CLOSE_LINGER_TIMEOUT, discard_input).await;
    }
}
