//! Cuts what a client sends into requests. A request's length is judged before its bytes are let in, and these count until it is answered.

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

/// What events may come in at once: as much as Kafka takes unless it is set.
const MOST: usize = 100 * 1024 * 1024;
/// Any other request. Lists of names grow when they are read.
const MOST_WITHOUT_EVENTS: usize = 4 * 1024 * 1024;
/// What somebody may send who was not let in yet.
const MOST_OF_ANYBODY: usize = 64 * 1024;
/// A new connection that sends nothing for so long is closed: its place is needed.
const SPEAK_WITHIN: Duration = Duration::from_secs(10);
/// A request that has begun comes whole within this,
const WHOLE_WITHIN: Duration = Duration::from_secs(10);
/// and this for each MiB.
const MORE_FOR_A_MIB: Duration = Duration::from_secs(1);
/// How long a connection that the node closes goes on being read. A client that still sends would be reset otherwise, and lose the last
/// answer with it.
const LINGER: Duration = Duration::from_secs(1);
/// Most requests are shorter.
const READ_AT_ONCE: usize = 8 * 1024;
/// Before each request: its length, in four bytes.
const PREFIX: usize = 4;
/// A request begins with its key.
const KEY: usize = 2;

/// Which way the events of a request go; none: it waits for no quota before it is read. ShareFetch does so later, as it also says what
/// became of events.
fn flow_of(key: i16) -> Option<Flow> {
    match ApiKey::try_from(key) {
        Ok(ApiKey::Produce) => Some(Flow::In),
        Ok(ApiKey::Fetch) => Some(Flow::Out),
        _ => None,
    }
}

/// A request as it came, without its length.
pub(super) struct Frame {
    pub bytes: Bytes,
    /// Its part of what requests may take of this node. None: there is no limit any more.
    pub room: Option<OwnedSemaphorePermit>,
}

/// See the module.
pub(super) struct Frames<'a, B: Bus, R> {
    door: &'a Door<B>,
    reader: R,
    /// What came and was not given out.
    came: BytesMut,
    has_spoken: bool,
}

impl<'a, B: Bus, R: AsyncRead + Unpin> Frames<'a, B, R> {
    /// Of a new connection.
    pub fn new(reader: R, door: &'a Door<B>) -> Self {
        Self { door, reader, came: BytesMut::new(), has_spoken: false }
    }

    /// The next one; none: the client has closed the connection.
    ///
    /// # Errors
    /// After [`Trouble::Silent`] it may be asked again, and after nothing else.
    pub async fn next(&mut self) -> Result<Option<Frame>, Trouble> {
        let listener = self.door.listener();
        if self.came.is_empty() {
            // What was there for a large request is not kept for small ones.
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
        // A client over its quota is muted, as by Kafka, and before it holds any room.
        if let Some(flow) = flow
            && let Some(caller) = self.door.caller()
        {
            // A client that has hung up is not noticed while it is muted, so its connection ends as an idle one does.
            let idle = listener.settings.idle;
            timeout(idle, caller.until_turn(flow)).await.map_err(|_| Trouble::Silent(idle))?;
        }
        // It is below the limits above, and nobody closes the semaphore.
        let room = listener.room.clone().acquire_many_owned(bytes as u32).await.ok();
        self.fill_within(PREFIX + bytes, WHOLE_WITHIN + MORE_FOR_A_MIB * (bytes >> 20) as u32).await?;
        self.came.advance(PREFIX);
        Ok(Some(Frame { bytes: self.came.split_to(bytes).freeze(), room }))
    }

    /// Reads until so many bytes are there. False: the client has closed the connection before.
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

    /// Reads what still comes, until the client has closed its side as well.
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
