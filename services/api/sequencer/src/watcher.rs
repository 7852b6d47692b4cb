//! Wakes an ordered stream's sequencer task when the stream's lanes or home region change. One watcher per node covers
//! all shards that can hold ordered streams, so an idle stream needs no task of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::Catalog;
use meridian_reads::lane_watch::{ALL_ORDERED_STREAMS, LaneWatch, LanesWithNewEvents};
use meridian_reads::peers::PeerLaneWatch;
use meridian_reads::read_source::{ReadSource, choose_read_source};
use meridian_reads::residency::stores_stream;
use meridian_region::LeaderLocation;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, LeaderEpoch, NodeId, ShardId, ShardRange, StreamId};
use tokio::sync::Notify;

use crate::records::order_lane;
use crate::sequencer::Sequencer;

/// How often the shards' replicas and leaders are checked, and how soon idle streams are checked after missed
/// notifications.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Stops the streams' tasks when the watcher is aborted, because they keep the node's storage open.
struct StopStreamsOnDrop(Sequencer);

impl Drop for StopStreamsOnDrop {
    fn drop(&mut self) {
        self.0.stop_all();
    }
}

/// Wakes ordered streams whenever they have work. Never returns.
pub async fn run_order_watcher(sequencer: Sequencer) {
    let _stop = StopStreamsOnDrop(sequencer.clone());
    let catalog = sequencer.read_router.catalog();
    let has_ordered_streams = |_: &u64| catalog.state().homes().streams_with_cuts().next().is_some();
    if catalog.watch_applied_entry_count().wait_for(has_ordered_streams).await.is_err() {
        return std::future::pending().await;
    }
    let mut applied = catalog.watch_applied_entry_count();
    let mut watcher = OrderWatcher::new(sequencer.clone());
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let peer_notify = watcher.peer_notify.clone();
    loop {
        tokio::select! {
            Ok(()) = applied.changed() => watcher.on_catalog_change(),
            _ = ticker.tick() => watcher.poll(),
            () = peer_notify.notified() => watcher.on_peer_updates(),
            Some(new_events) = watcher.local_watch.next() => match new_events {
                LanesWithNewEvents::Listed(lanes) => watcher.on_appends(lanes),
                LanesWithNewEvents::AnyInShard(_) => watcher.has_missed_appends = true,
            },
        }
    }
}

struct OrderWatcher {
    sequencer: Sequencer,
    catalog: Arc<Catalog>,
    /// The shards of the ordered streams that this region stores.
    shards: BTreeSet<ShardId>,
    read_sources: BTreeMap<ShardId, ReadSource>,
    /// The epochs of this region's own shards that this node leads.
    led_shard_epochs: BTreeMap<ShardId, LeaderEpoch>,
    local_watch: LaneWatch,
    peer_watches: BTreeMap<NodeId, PeerLaneWatch>,
    peer_notify: Arc<Notify>,
    /// Whether any lane may have grown without a notification.
    has_missed_appends: bool,
}

/// Returns the shards that can hold the lanes of the ordered streams that this region stores.
fn ordered_stream_shards(sequencer: &Sequencer, catalog: &Catalog) -> BTreeSet<ShardId> {
    let region = sequencer.read_router.shard_host().local_origin().region;
    let rows = catalog.homes().iter_ordered_streams().filter_map(|(stream, _)| catalog.stream(stream));
    let row_by_range: BTreeMap<_, _> = rows.map(|row| (row.shard_set_shards, row)).collect();
    let mut shards = BTreeSet::new();
    for row in row_by_range.into_values().filter(|row| stores_stream(catalog, region, row)) {
        for origin in catalog.origins_of(row) {
            let numbers =
                catalog.shard_range(origin, row.shard_set_shards).into_iter().flat_map(ShardRange::iter);
            shards.extend(numbers.map(|no| ShardId { origin, no }));
        }
    }
    shards
}

impl OrderWatcher {
    fn new(sequencer: Sequencer) -> Self {
        let catalog = sequencer.read_router.catalog().state();
        Self {
            shards: ordered_stream_shards(&sequencer, &catalog),
            local_watch: LaneWatch::for_ordered_streams(&sequencer.read_router),
            sequencer,
            catalog,
            read_sources: BTreeMap::new(),
            led_shard_epochs: BTreeMap::new(),
            peer_watches: BTreeMap::new(),
            peer_notify: Arc::default(),
            has_missed_appends: true,
        }
    }

    fn on_catalog_change(&mut self) {
        let previous = std::mem::replace(&mut self.catalog, self.sequencer.read_router.catalog().state());
        self.shards = ordered_stream_shards(&self.sequencer, &self.catalog);
        self.update_read_sources();
        let region = self.sequencer.read_router.shard_host().local_origin().region;
        for (stream, home) in self.catalog.homes().iter_ordered_streams() {
            // Wake the stream if it is new, its home or shards changed or it gained partitions, because it may have received
            // events before this node knew of the change.
            let partitions = |catalog: &Catalog| catalog.stream(stream).map(|row| row.settings.partitions);
            // A fill can supply the last order records of an idle stream.
            let tier_version =
                |catalog: &Catalog| catalog.tiers().get(stream, region).map(|tier| tier.version);
            if previous
                .homes()
                .home_of_ordered_stream(stream)
                .is_none_or(|previous| previous.revision != home.revision)
                || previous.homes().write_revision(stream) != self.catalog.homes().write_revision(stream)
                || partitions(&previous) != partitions(&self.catalog)
                || tier_version(&previous) != tier_version(&self.catalog)
                || previous.restores().last_shard_restore() != self.catalog.restores().last_shard_restore()
                || previous.restores().order_reset_revision(stream)
                    != self.catalog.restores().order_reset_revision(stream)
            {
                self.wake_stream(stream, true);
            }
        }
    }

    fn poll(&mut self) {
        self.update_read_sources();
        self.sequencer.stop_idle_streams();
        let reads = &self.sequencer.read_router;
        let led_epoch = |shard: &ShardId| {
            let LeaderLocation::Local(leader) = reads.region().leader_location(*shard) else { return None };
            let progress = leader.progress();
            Some((*shard, progress.leader_epoch.filter(|_| progress.accepts_writes)?))
        };
        let own_shards = self.shards.iter().filter(|shard| shard.origin == reads.shard_host().local_origin());
        let previous =
            std::mem::replace(&mut self.led_shard_epochs, own_shards.filter_map(led_epoch).collect());
        let has_new_epoch =
            self.led_shard_epochs.iter().any(|(shard, epoch)| previous.get(shard) != Some(epoch));
        if std::mem::take(&mut self.has_missed_appends) || has_new_epoch {
            self.catalog
                .homes()
                .iter_ordered_streams()
                .for_each(|(stream, _)| self.wake_stream(stream, true));
        }
    }

    /// Chooses where to watch each shard: on this node if it serves the shard, and otherwise on a node that does.
    fn update_read_sources(&mut self) {
        let reads = self.sequencer.read_router.clone();
        let known_shards: BTreeSet<ShardId> = self.read_sources.keys().chain(&self.shards).copied().collect();
        for shard in known_shards {
            let current = self.read_sources.remove(&shard).unwrap_or(ReadSource::Unavailable);
            let mut source = ReadSource::Unavailable;
            if self.shards.contains(&shard) {
                source =
                    choose_read_source(current, &reads.region().readable_replicas(shard), &BTreeSet::new());
            }
            if source != current {
                self.local_watch.unwatch(shard);
                if let ReadSource::Peer(node) = current
                    && let Some(watch) = self.peer_watches.get(&node)
                {
                    watch.remove_shard(shard);
                }
                match (source, reads.shard_host().get(shard)) {
                    (ReadSource::Local, Some(handle)) => {
                        self.local_watch.watch_shard(&handle);
                        self.has_missed_appends = true;
                    }
                    (ReadSource::Peer(node), _) => {
                        let start_watch =
                            || reads.peers().watch_lanes(node, ALL_ORDERED_STREAMS, self.peer_notify.clone());
                        self.peer_watches.entry(node).or_insert_with(start_watch).add_shard(shard);
                    }
                    _ => continue,
                }
            }
            if source != ReadSource::Unavailable {
                self.read_sources.insert(shard, source);
            }
        }
    }

    fn on_peer_updates(&mut self) {
        let updates: Vec<_> =
            self.peer_watches.iter().map(|(node, watch)| (*node, watch.take_updates())).collect();
        for (node, peer_updates) in updates {
            self.has_missed_appends |= !peer_updates.served_shards.is_empty();
            self.on_appends(peer_updates.appended_lanes);
            let is_lost = |shard: &ShardId| {
                peer_updates.is_disconnected || peer_updates.unserved_shards.contains(shard)
            };
            self.read_sources.retain(|shard, source| *source != ReadSource::Peer(node) || !is_lost(shard));
            if peer_updates.is_disconnected {
                self.peer_watches.remove(&node);
            }
        }
    }

    fn on_appends(&self, lanes: impl IntoIterator<Item = Lane>) {
        let changes: BTreeSet<_> =
            lanes.into_iter().map(|lane| (lane.stream, lane.partition == ORDER_PARTITION)).collect();
        for (stream, has_order_changed) in changes {
            self.wake_stream(stream, has_order_changed);
        }
    }

    /// Wakes a stream's task. If this node writes the region's order records for the stream, starts the task if
    /// necessary.
    fn wake_stream(&self, stream: StreamId, has_order_changed: bool) {
        let reads = &self.sequencer.read_router;
        let shard = reads.shard_of(order_lane(stream, reads.shard_host().local_origin()));
        let is_writer = shard
            .is_some_and(|shard| matches!(reads.region().leader_location(shard), LeaderLocation::Local(_)));
        let state = match is_writer {
            true => self.sequencer.ordered_stream(stream).map(|order| order.state),
            false => self.sequencer.active_state(stream),
        };
        match state {
            Some(state) if has_order_changed => state.follower_wakeup.notify_one(),
            Some(state) if is_writer => state.writer_wakeup.notify_one(),
            _ => {}
        }
    }
}
