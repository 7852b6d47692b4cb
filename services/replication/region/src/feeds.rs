//! Replicates shard logs to followers, with one task per follower that tails the log and sends new frames.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{Message, ReadError, Reader, ShardHandle};
use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::convert::replica_to_wire;
use crate::peer_connection::PeerConnection;

/// Maximum frame bytes per message, unless a single frame is larger.
const CHUNK: usize = 256 * 1024;
/// Delay before retrying a frame that could not be read.
const RETRY: Duration = Duration::from_secs(1);

/// The running feed tasks, by shard and follower.
#[derive(Default)]
pub(crate) struct Feeds(Mutex<HashMap<ShardId, HashMap<NodeId, AbortHandle>>>);

impl Feeds {
    /// Starts a feed to `follower`, replacing any earlier one for the same shard.
    pub fn start(&self, to: NodeId, feed: Feed) {
        let shard = feed.shard.id;
        let task = tokio::spawn(feed.run()).abort_handle();
        if let Some(old) = self.0.lock().entry(shard).or_default().insert(to, task) {
            old.abort();
        }
    }

    /// Stops all feeds.
    pub fn stop_all(&self) {
        for task in self.0.lock().drain().flat_map(|(_, tasks)| tasks.into_values()) {
            task.abort();
        }
    }

    /// Stops all feeds of a shard.
    pub fn stop(&self, shard: ShardId) {
        for task in self.0.lock().remove(&shard).into_iter().flatten() {
            task.1.abort();
        }
    }
}

/// Streams one shard's log to one follower.
pub(crate) struct Feed {
    pub shard: ShardHandle,
    pub reader: Reader,
    pub connection: Arc<PeerConnection>,
    pub epoch: LeaderEpoch,
    /// The last frame that the follower has or has been sent.
    pub after: Seq,
}

impl Feed {
    /// Runs until the leadership or the connection ends. The follower then asks again, which starts a new feed.
    async fn run(mut self) {
        let mut watch = self.shard.watch();
        let mut session = None;
        let mut told = Seq::ZERO;
        loop {
            let progress = watch.borrow_and_update().clone();
            if progress.leads.is_none_or(|epoch| epoch < self.epoch) && progress.promised > self.epoch {
                return;
            }
            let (epoch, committed) = (self.epoch, progress.committed);
            let message = if progress.appended > self.after {
                let frames = match self.read().await {
                    Ok(frames) => frames,
                    Err(error) => {
                        tracing::error!(shard = %self.shard.id, after = %self.after, %error, "failed to replicate to a follower; will retry");
                        // The read has quarantined the frame, and it may be repaired.
                        tokio::time::sleep(RETRY).await;
                        continue;
                    }
                };
                match frames.last() {
                    Some(last) => {
                        self.after = last.header.last_seq();
                        Some(Message::Frames { epoch, frames, committed })
                    }
                    None => None,
                }
            } else if committed > told {
                Some(Message::Committed { epoch, seq: committed })
            } else {
                None
            };
            match message {
                Some(message) => {
                    told = committed;
                    let word = replica_to_wire(self.shard.id, &message);
                    session = self.connection.say_bulk(word, session).await;
                    if session.is_none() {
                        return;
                    }
                }
                None => {
                    if watch.changed().await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    async fn read(&self) -> Result<Vec<Frame>, ReadError> {
        let (shard, from) = (self.shard.id, self.after.next());
        if let Some(frames) = self.reader.log_cached(shard, from, CHUNK) {
            return Ok(frames);
        }
        let reader = self.reader.clone();
        tokio::task::spawn_blocking(move || reader.log(shard, from, CHUNK)).await.unwrap_or(Ok(Vec::new()))
    }
}
