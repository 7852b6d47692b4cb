//! Watches this node's replicas for new events of a stream.

use std::collections::BTreeMap;

use meridian_shard::{LogReader, ReplicaProgress, ShardHandle, ShardHost};
use meridian_types::{Hlc, Lane, Seq, ShardId, StreamId};
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{StreamExt as _, StreamMap};

use crate::context::NodeContext;

/// A placeholder stream id that asks another node to watch all ordered streams. No real stream has this id.
pub const ALL_ORDERED_STREAMS: StreamId = StreamId(0);

/// The lanes that have new events.
#[derive(Debug)]
pub enum LanesWithNewEvents {
    /// Exactly the listed lanes have new events.
    Listed(Vec<Lane>),
    /// Any lane of the shard may have new events. The exact lanes are unknown, because the shard's newest frames are no
    /// longer in memory.
    AnyInShard(ShardId),
}

/// Watches shards for new events of one stream. Publishes to other streams do not wake its readers.
pub struct LaneWatch {
    stream_filter: Box<dyn Fn(StreamId) -> bool + Send + Sync>,
    reader: LogReader,
    shard_progress_streams: StreamMap<ShardId, WatchStream<ReplicaProgress>>,
    /// Each shard's applied seq at the last check, and the HLC of that frame if it is known.
    applied_positions: BTreeMap<ShardId, (Seq, Hlc)>,
}

impl LaneWatch {
    /// Creates a watch without any shards.
    pub fn new(stream: StreamId, host: &ShardHost) -> Self {
        Self::with_filter(Box::new(move |written| written == stream), host)
    }

    /// Creates a watch of all ordered streams, without any shards.
    pub fn for_ordered_streams(node: &NodeContext) -> Self {
        let catalog = node.catalog().clone();
        Self::with_filter(
            Box::new(move |stream| catalog.state().homes().home_of_ordered_stream(stream).is_some()),
            node.shard_host(),
        )
    }

    fn with_filter(stream_filter: Box<dyn Fn(StreamId) -> bool + Send + Sync>, host: &ShardHost) -> Self {
        Self {
            stream_filter,
            reader: host.reader(),
            shard_progress_streams: StreamMap::new(),
            applied_positions: BTreeMap::new(),
        }
    }

    /// Watches a shard for frames that are applied from now on.
    pub fn watch_shard(&mut self, shard: &ShardHandle) {
        let mut progress_rx = shard.watch_progress();
        let progress = progress_rx.borrow_and_update().clone();
        self.applied_positions.insert(shard.id, (progress.applied_seq, progress.applied_hlc));
        self.shard_progress_streams.insert(shard.id, WatchStream::from_changes(progress_rx));
    }

    /// Watches a shard for frames after `seq`, including those that are already applied.
    pub fn watch_shard_after_seq(&mut self, shard: &ShardHandle, seq: Seq) {
        self.applied_positions.insert(shard.id, (seq, Hlc::ZERO));
        self.shard_progress_streams.insert(shard.id, WatchStream::new(shard.watch_progress()));
    }

    pub fn unwatch(&mut self, shard: ShardId) {
        self.shard_progress_streams.remove(&shard);
        self.applied_positions.remove(&shard);
    }

    /// The shards that are watched.
    pub fn watched_shards(&self) -> Vec<ShardId> {
        self.applied_positions.keys().copied().collect()
    }

    /// Returns a lower bound for the HLC of any event in `shard` that this watch has not yet reported.
    pub fn next_hlc_lower_bound(&self, shard: ShardId) -> Hlc {
        self.applied_positions.get(&shard).map_or(Hlc::ZERO, |(_, hlc)| Hlc(hlc.0.saturating_add(1)))
    }

    /// Waits for new events. Returns `None` if no shard is watched. Cancel safe.
    pub async fn next(&mut self) -> Option<LanesWithNewEvents> {
        loop {
            let (shard, progress) = self.shard_progress_streams.next().await?;
            let previous_applied_position =
                self.applied_positions.insert(shard, (progress.applied_seq, progress.applied_hlc));
            let previous_seq = previous_applied_position.map_or(Seq::ZERO, |(seq, _)| seq);
            if previous_seq == progress.applied_seq {
                continue;
            }
            let Some(changed_lanes) = self.reader.lanes_written_after(shard, previous_seq) else {
                return Some(LanesWithNewEvents::AnyInShard(shard));
            };
            let lanes: Vec<Lane> =
                changed_lanes.into_iter().filter(|lane| (self.stream_filter)(lane.stream)).collect();
            if !lanes.is_empty() {
                return Some(LanesWithNewEvents::Listed(lanes));
            }
        }
    }
}
