//! Replicates shard logs to followers, with one task per follower that tails the log and sends new frames.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_metadata::CatalogHandle;
use meridian_metadata::catalog::Catalog;
use meridian_shard::{LogReader, ReadError, ReplicaMessage, ShardHandle, replace_with_checkpoints};
use meridian_storage::index::LaneDeletion;
use meridian_storage::{Frame, FrameHeader};
use meridian_types::{LeaderEpoch, NodeId, RegionId, Seq, ShardId};
use meridian_wire::v1;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::convert::replica_message_to_wire;
use crate::peer_connection::PeerConnection;
use crate::tier_coverage::tiered_ranges;

/// Maximum frame bytes per message, unless a single frame is larger.
const MAX_FRAME_BYTES_PER_MESSAGE: usize = 256 * 1024;
/// Delay before retrying a frame that could not be read.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The running feed tasks, by shard and follower.
#[derive(Default)]
pub(crate) struct FollowerFeeds(Mutex<HashMap<ShardId, HashMap<NodeId, AbortHandle>>>);

impl FollowerFeeds {
    /// Starts a feed to `follower`, replacing any earlier one for the same shard.
    pub fn start(&self, follower: NodeId, feed: FollowerFeed) {
        let shard = feed.shard.id;
        let task = tokio::spawn(feed.run()).abort_handle();
        if let Some(previous_task) = self.0.lock().entry(shard).or_default().insert(follower, task) {
            previous_task.abort();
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
pub(crate) struct FollowerFeed {
    pub shard: ShardHandle,
    pub reader: LogReader,
    /// `None` while the node is starting.
    pub catalog: Option<CatalogHandle>,
    pub region: RegionId,
    pub connection: Arc<PeerConnection>,
    pub epoch: LeaderEpoch,
    /// The last frame that the follower has or has been sent.
    pub last_sent_seq: Seq,
}

impl FollowerFeed {
    /// Sends frames until the leadership or the connection ends. The follower then requests frames again, which starts
    /// a new feed.
    async fn run(mut self) {
        let mut progress_rx = self.shard.watch_progress();
        let mut connection_generation = None;
        let mut sent_committed_seq = Seq::ZERO;
        let mut sent_deletions = HashMap::new();
        loop {
            let progress = progress_rx.borrow_and_update().clone();
            if progress.leader_epoch.is_none_or(|epoch| epoch < self.epoch)
                && progress.promised_epoch > self.epoch
            {
                return;
            }
            let (epoch, committed_seq) = (self.epoch, progress.committed_seq);
            let message = if progress.appended_seq > self.last_sent_seq {
                // A commit that has not advanced may be waiting for this follower.
                let is_awaited = committed_seq < progress.appended_seq
                    && (committed_seq == sent_committed_seq || committed_seq <= self.last_sent_seq);
                let frames = match self.read_next_frames(is_awaited).await {
                    Ok(frames) => frames,
                    Err(error) => {
                        tracing::error!(shard = %self.shard.id, after = %self.last_sent_seq, %error, "failed to replicate to a follower; will retry");
                        // Retry later, because the failed read has quarantined the frame for repair.
                        tokio::time::sleep(READ_RETRY_DELAY).await;
                        continue;
                    }
                };
                // The follower needs deleted frames for the hash chain, but must not serve their events.
                let deletions: Vec<LaneDeletion> = frames
                    .iter()
                    .filter_map(|frame| self.reader.deletion_of(&frame.header))
                    .filter(|deletion| sent_deletions.insert(deletion.lane, *deletion) != Some(*deletion))
                    .collect();
                if !deletions.is_empty() {
                    let word = Some(v1::word::Word::Deletions(LaneDeletion::encode_all(&deletions).into()));
                    connection_generation =
                        self.connection.send_bulk(v1::Word { word }, Vec::new(), connection_generation).await;
                    if connection_generation.is_none() {
                        return;
                    }
                }
                let frames = self.replace_evicted_frames(frames, committed_seq);
                match frames.last() {
                    Some(last_frame) => {
                        self.last_sent_seq = last_frame.header.last_seq();
                        Some(ReplicaMessage::Frames { epoch, frames, committed_seq })
                    }
                    None => None,
                }
            } else if committed_seq > sent_committed_seq {
                Some(ReplicaMessage::Committed { epoch, seq: committed_seq })
            } else {
                None
            };
            match message {
                Some(message) => {
                    sent_committed_seq = committed_seq;
                    let wire_message = replica_message_to_wire(self.shard.id, &message);
                    let frames =
                        if let ReplicaMessage::Frames { frames, .. } = message { frames } else { Vec::new() };
                    connection_generation =
                        self.connection.send_bulk(wire_message, frames, connection_generation).await;
                    if connection_generation.is_none() {
                        return;
                    }
                }
                None => {
                    if progress_rx.changed().await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Replaces evicted frames and discarded copies with checkpoints, as volume compaction will. Other deleted frames are
    /// sent in full, because the follower applies its own retention.
    fn replace_evicted_frames(&self, frames: Vec<Frame>, committed_seq: Seq) -> Vec<Frame> {
        let is_deleted =
            |header: &FrameHeader| header.seq <= committed_seq && self.reader.deletion_of(header).is_some();
        match &self.catalog {
            Some(catalog) if frames.iter().any(|frame| is_deleted(&frame.header)) => {
                let catalog = catalog.state();
                replace_with_checkpoints(frames, |header| {
                    is_deleted(header)
                        && (is_tiered(&catalog, self.region, header)
                            || self.reader.is_discarded(header.stored_lane()))
                })
            }
            _ => frames,
        }
    }

    async fn read_next_frames(&self, is_awaited: bool) -> Result<Vec<Frame>, ReadError> {
        let (shard, from_seq) = (self.shard.id, self.last_sent_seq.next());
        if let Some(frames) = self.reader.cached_log_frames(shard, from_seq, MAX_FRAME_BYTES_PER_MESSAGE) {
            return Ok(frames);
        }
        let (reader, started_at) = (self.reader.clone(), Instant::now());
        let frames = tokio::task::spawn_blocking(move || {
            reader.read_log_frames(shard, from_seq, MAX_FRAME_BYTES_PER_MESSAGE)
        })
        .await
        .unwrap_or(Ok(Vec::new()))?;
        if !is_awaited {
            self.reader.yield_after_read(frames.iter().map(Frame::encoded_len).sum(), started_at).await;
        }
        Ok(frames)
    }
}

/// Whether the region's bucket has all of a frame's events. A rolled-back origin reuses offsets for newer events.
fn is_tiered(catalog: &Catalog, region: RegionId, header: &FrameHeader) -> bool {
    catalog.tiers().lane(header.lane(), region).is_some_and(|tier| header.event_hlc() <= tier.last_hlc)
        && tiered_ranges(catalog, header.lane(), region)
            .iter()
            .any(|range| range.start <= header.base_offset && header.next_offset() <= range.end)
}

#[cfg(test)]
mod tests {
    use meridian_types::Hlc;

    use super::*;
    use crate::divergence::tests::history;
    use crate::tests_support::{build_tiered_catalog, upload};

    #[test]
    fn only_frames_in_the_regions_own_bucket_count_as_tiered() {
        let mut catalog = build_tiered_catalog();
        upload(&mut catalog, 1, 2..5);
        let tiered_offsets = |region, hlc| -> Vec<u64> {
            let headers = history(12).into_iter().map(|frame| FrameHeader { hlc, ..frame.header });
            let tiered = headers.filter(|header| is_tiered(&catalog, RegionId(region), header));
            tiered.map(|header| header.base_offset.0).collect()
        };
        assert_eq!(tiered_offsets(1, Hlc::ZERO), [2, 3, 4]);
        assert!(tiered_offsets(2, Hlc::ZERO).is_empty());
        assert!(tiered_offsets(1, Hlc(1)).is_empty(), "these events are newer than the uploaded ones");
    }
}
