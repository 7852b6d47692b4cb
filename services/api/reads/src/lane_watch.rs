//! Watches this node's replicas for new events of a stream.

use std::collections::BTreeMap;

use meridian_shard::{Progress, Reader, ShardHandle, ShardHost};
use meridian_types::{Hlc, Lane, Seq, ShardId, StreamId};
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{StreamExt as _, StreamMap};

/// Lanes with new events.
#[derive(Debug)]
pub enum Grown {
    /// These.
    Lanes(Vec<Lane>),
    /// Any lane of this shard: its newest frames are no longer in memory.
    AnyOf(ShardId),
}

/// The shards that are watched for a stream. Publishes to other streams do not wake its readers.
pub struct GrowthWatch {
    stream: StreamId,
    reader: Reader,
    shards: StreamMap<ShardId, WatchStream<Progress>>,
    /// How far each was applied at the last check, and the HLC of that frame if it is known.
    applied: BTreeMap<ShardId, (Seq, Hlc)>,
}

impl GrowthWatch {
    /// Watches nothing yet.
    pub fn new(stream: StreamId, host: &ShardHost) -> Self {
        Self { stream, reader: host.reader(), shards: StreamMap::new(), applied: BTreeMap::new() }
    }

    /// Watches a shard for what is applied from now on.
    pub fn watch(&mut self, shard: &ShardHandle) {
        let mut watch = shard.watch();
        let progress = watch.borrow_and_update().clone();
        self.applied.insert(shard.id, (progress.applied, progress.hlc));
        self.shards.insert(shard.id, WatchStream::from_changes(watch));
    }

    /// The same for what was applied after `seq`, by now or from now on.
    pub fn watch_after(&mut self, shard: &ShardHandle, seq: Seq) {
        self.applied.insert(shard.id, (seq, Hlc::ZERO));
        self.shards.insert(shard.id, WatchStream::new(shard.watch()));
    }

    /// Watches it no more.
    pub fn leave(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
        self.applied.remove(&shard);
    }

    /// The shards that are watched.
    pub fn watched(&self) -> Vec<ShardId> {
        self.applied.keys().copied().collect()
    }

    /// A lower bound for the HLC of a shard's events that are still to be reported.
    pub fn next_hlc(&self, shard: ShardId) -> Hlc {
        self.applied.get(&shard).map_or(Hlc::ZERO, |(_, hlc)| Hlc(hlc.0.saturating_add(1)))
    }

    /// Waits for new events; none: nothing is watched. Cancel safe.
    pub async fn next(&mut self) -> Option<Grown> {
        loop {
            let (shard, progress) = self.shards.next().await?;
            let before = self.applied.insert(shard, (progress.applied, progress.hlc));
            let before = before.map_or(Seq::ZERO, |(seq, _)| seq);
            if before == progress.applied {
                continue;
            }
            let Some(grown) = self.reader.lanes_after(shard, before) else {
                return Some(Grown::AnyOf(shard));
            };
            let lanes: Vec<Lane> = grown.into_iter().filter(|lane| lane.stream == self.stream).collect();
            if !lanes.is_empty() {
                return Some(Grown::Lanes(lanes));
            }
        }
    }
}
