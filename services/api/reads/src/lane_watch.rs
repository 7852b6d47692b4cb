//! Watches this node's replicas for new visible events of a stream.

use std::collections::BTreeMap;

use futures::future::OptionFuture;
use meridian_shard::{LogReader, ReplicaProgress, ShardHandle};
use meridian_types::{Hlc, Lane, Seq, ShardId, StreamId};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{StreamExt as _, StreamMap};

use crate::context::NodeContext;
use crate::visibility::{domain_term, started_domain, visible_seq};

/// A placeholder stream id that asks another node to watch all ordered streams. No real stream has this id.
pub const ALL_ORDERED_STREAMS: StreamId = StreamId(0);

/// The lanes that have new events.
#[derive(Debug)]
pub enum LanesWithNewEvents {
    /// Exactly the listed lanes have new events.
    Listed(Vec<Lane>),
    /// Any lane of the shard may have new events. The exact lanes are unknown, because the shard's newest frames are no
    /// longer in memory, or a cut has made them visible.
    AnyInShard(ShardId),
}

struct WatchedShard {
    /// The seq and HLC of the last applied frame.
    applied: (Seq, Hlc),
    /// The applied seq at the last check.
    checked_seq: Seq,
    /// The seq of the last reported frame, and its HLC if that is known.
    reported: (Seq, Hlc),
    /// The stream's [`domain_term`] at the last check.
    term: u64,
}

/// Watches shards for new events of one stream. Publishes to other streams do not wake its readers.
pub struct LaneWatch {
    node: NodeContext,
    stream: StreamId,
    reader: LogReader,
    shards: BTreeMap<ShardId, WatchedShard>,
    /// The shards to check before the next wait.
    due_shards: Vec<ShardId>,
    shard_progress_streams: StreamMap<ShardId, WatchStream<ReplicaProgress>>,
    /// Contains only the shards that have unconfirmed frames.
    receipt_streams: StreamMap<ShardId, WatchStream<()>>,
    /// Set if the stream may be or become a home stream, whose visibility depends on the catalog.
    catalog_changes: Option<watch::Receiver<u64>>,
}

impl LaneWatch {
    /// Creates a watch without any shards.
    pub fn new(stream: StreamId, node: &NodeContext) -> Self {
        let catalog = node.catalog().state();
        let may_be_home_stream = catalog.homes().get(stream).is_some()
            || catalog.homes().home_of_ordered_stream(stream).is_some()
            || (stream != ALL_ORDERED_STREAMS && catalog.stream(stream).is_none());
        Self {
            node: node.clone(),
            stream,
            reader: node.shard_host().reader(),
            shards: BTreeMap::new(),
            due_shards: Vec::new(),
            shard_progress_streams: StreamMap::new(),
            receipt_streams: StreamMap::new(),
            catalog_changes: may_be_home_stream.then(|| node.catalog().watch_applied_entry_count()),
        }
    }

    /// Creates a watch of all ordered streams, without any shards.
    pub fn for_ordered_streams(node: &NodeContext) -> Self {
        Self::new(ALL_ORDERED_STREAMS, node)
    }

    /// Watches a shard for frames that become visible from now on.
    pub fn watch_shard(&mut self, shard: &ShardHandle) {
        self.add_shard(shard, None);
    }

    /// Watches a shard for frames after `seq`, which is an earlier result of [`visible_seq`].
    pub fn watch_shard_after_seq(&mut self, shard: &ShardHandle, seq: Seq) {
        self.add_shard(shard, Some(seq));
    }

    fn add_shard(&mut self, shard: &ShardHandle, after: Option<Seq>) {
        let mut progress_rx = shard.watch_progress();
        let progress = progress_rx.borrow_and_update().clone();
        let (catalog, applied) = (self.node.catalog().state(), (progress.applied_seq, progress.applied_hlc));
        let seq = after
            .map(|seq| seq.min(applied.0))
            .unwrap_or_else(|| visible_seq(&self.node, &catalog, self.stream, shard.id, applied.0));
        let reported = if seq == applied.0 { applied } else { (seq, Hlc::ZERO) };
        let term = domain_term(&catalog, self.stream);
        self.shards.insert(shard.id, WatchedShard { applied, checked_seq: applied.0, reported, term });
        self.shard_progress_streams.insert(shard.id, WatchStream::from_changes(progress_rx));
        self.due_shards.push(shard.id);
    }

    pub fn unwatch(&mut self, shard: ShardId) {
        self.shard_progress_streams.remove(&shard);
        self.receipt_streams.remove(&shard);
        self.shards.remove(&shard);
    }

    /// The shards that are watched.
    pub fn watched_shards(&self) -> Vec<ShardId> {
        self.shards.keys().copied().collect()
    }

    /// Returns a lower bound for the HLC of any event in `shard` that this watch has not yet reported.
    pub fn next_hlc_lower_bound(&self, shard: ShardId) -> Hlc {
        self.shards.get(&shard).map_or(Hlc::ZERO, |watched| Hlc(watched.reported.1.0.saturating_add(1)))
    }

    /// Waits for new events. Returns `None` if no shard is watched. Cancel safe.
    pub async fn next(&mut self) -> Option<LanesWithNewEvents> {
        loop {
            while let Some(shard) = self.due_shards.pop() {
                if let Some(lanes) = self.check_shard(shard) {
                    return Some(lanes);
                }
            }
            tokio::select! {
                biased;
                Some(Ok(())) = OptionFuture::from(self.catalog_changes.as_mut().map(watch::Receiver::changed)) => {
                    self.due_shards.extend(self.shards.keys());
                }
                Some((shard, ())) = self.receipt_streams.next(), if !self.receipt_streams.is_empty() => {
                    self.due_shards.push(shard);
                }
                next = self.shard_progress_streams.next() => {
                    let (shard, progress) = next?;
                    self.shards.get_mut(&shard)?.applied = (progress.applied_seq, progress.applied_hlc);
                    self.due_shards.push(shard);
                }
            }
        }
    }

    /// Returns the lanes in which events have become visible since the last check.
    fn check_shard(&mut self, shard: ShardId) -> Option<LanesWithNewEvents> {
        let watched = self.shards.get_mut(&shard)?;
        let (previous_seq, applied_seq) = (watched.reported.0, watched.applied.0);
        let (mut seq, mut may_be_in_cut) = (applied_seq, false);
        // An ordinary stream can be converted, and then join a failover domain.
        if self.catalog_changes.is_none() && self.node.catalog().state().domain_of(self.stream).is_some() {
            self.catalog_changes = Some(self.node.catalog().watch_applied_entry_count());
        }
        if self.catalog_changes.is_some() {
            let catalog = self.node.catalog().state();
            let domain = started_domain(&catalog, self.stream);
            let term = domain.map_or(0, |domain| domain.term);
            let cut_seq = domain.and_then(|domain| domain.log_ends.get(&shard)).copied().unwrap_or_default();
            seq = visible_seq(&self.node, &catalog, self.stream, shard, applied_seq);
            // The frames in a cut need no receipts, and a lagging replica can apply them after the catalog has the cut.
            may_be_in_cut = term != watched.term || seq.max(watched.checked_seq) < applied_seq.min(cut_seq);
            (watched.term, watched.checked_seq) = (term, applied_seq);
        }
        let last_listed_seq = if seq == applied_seq {
            watched.reported = watched.applied;
            self.receipt_streams.remove(&shard);
            // A read can return frames before the shard's progress shows them.
            Seq(u64::MAX)
        } else {
            if seq != previous_seq {
                let frame =
                    self.reader.cached_applied_frames(shard, seq, 0).and_then(|mut frames| frames.pop());
                watched.reported = (seq, frame.map_or(Hlc::ZERO, |frame| frame.header.hlc));
            }
            if !self.receipt_streams.contains_key(&shard) {
                // The new stream yields once at its start, so no receipt is missed.
                self.receipt_streams.insert(shard, WatchStream::new(self.node.receipts().watch(shard)));
            }
            seq
        };
        if may_be_in_cut {
            return Some(LanesWithNewEvents::AnyInShard(shard));
        }
        if seq == previous_seq {
            return None;
        }
        let Some(changed_lanes) = self.reader.lanes_written_after(shard, previous_seq, last_listed_seq)
        else {
            return Some(LanesWithNewEvents::AnyInShard(shard));
        };
        let is_watched = |lane: &Lane| match self.stream {
            ALL_ORDERED_STREAMS => {
                self.node.catalog().state().homes().home_of_ordered_stream(lane.stream).is_some()
            }
            stream => lane.stream == stream,
        };
        let lanes: Vec<Lane> = changed_lanes.into_iter().filter(is_watched).collect();
        (!lanes.is_empty()).then_some(LanesWithNewEvents::Listed(lanes))
    }
}
