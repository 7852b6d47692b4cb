//! A short-lived cache of the stream metadata that nearly every Kafka request needs.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_kafka::{StreamView, WriterRegion};
use meridian_metadata::catalog::StreamRow;
use meridian_region::LeaderLocation;
use meridian_types::home::StreamHome;
use meridian_types::{NodeId, Partition, ShardId, StreamId};
use parking_lot::Mutex;

use super::BackendComponents;

/// Lifetime of a cached stream view. Brief staleness is harmless, because a client that gets an old leader retries.
const CACHE_TTL: Duration = Duration::from_millis(100);
/// The cache is cleared when it reaches this size.
const MAX_CACHED_VIEWS: usize = 1024;

/// Caches a [`StreamView`] per stream.
#[derive(Default)]
pub(super) struct StreamViewCache(Mutex<HashMap<StreamId, CachedStreamView>>);

struct CachedStreamView {
    /// The catalog replaces this `Arc` when the stream changes, which invalidates the entry.
    stream_row: Arc<StreamRow>,
    cached_at: Instant,
    view: Arc<StreamView>,
}

impl CachedStreamView {
    fn is_fresh(&self, row: &Arc<StreamRow>, write_revision: u64) -> bool {
        Arc::ptr_eq(&self.stream_row, row)
            && self.view.write_revision == write_revision
            && self.cached_at.elapsed() < CACHE_TTL
    }
}

impl StreamViewCache {
    /// Returns the Kafka listener's view of a stream, rebuilding the view if the cached one is missing or stale.
    pub fn get(&self, parts: &BackendComponents, row: &Arc<StreamRow>) -> Arc<StreamView> {
        self.get_or_build_view(row, &mut LeaderLookup::new(parts))
    }

    /// Returns the `StreamView` of each stream in `rows`, in the same order. Missing or stale views are built and
    /// cached.
    pub fn get_all(&self, parts: &BackendComponents, rows: &[Arc<StreamRow>]) -> Vec<Arc<StreamView>> {
        let mut leaders = LeaderLookup::new(parts);
        rows.iter().map(|row| self.get_or_build_view(row, &mut leaders)).collect()
    }

    fn get_or_build_view(&self, row: &Arc<StreamRow>, leaders: &mut LeaderLookup) -> Arc<StreamView> {
        let write_revision = leaders.components.catalog.state().homes().write_revision(row.id);
        let cached_view = self
            .0
            .lock()
            .get(&row.id)
            .filter(|cached_view| cached_view.is_fresh(row, write_revision))
            .map(|cached_view| cached_view.view.clone());
        cached_view.unwrap_or_else(|| {
            let view = Arc::new(leaders.build_view(row));
            self.insert(CachedStreamView {
                stream_row: row.clone(),
                cached_at: Instant::now(),
                view: view.clone(),
            });
            view
        })
    }

    fn insert(&self, entry: CachedStreamView) {
        let mut entries = self.0.lock();
        if entries.len() >= MAX_CACHED_VIEWS {
            entries.clear();
        }
        entries.insert(entry.stream_row.id, entry);
    }
}

/// The regions that write to streams, in the order of [`StreamView::writer_regions`].
pub(super) fn writer_regions(parts: &BackendComponents) -> Vec<WriterRegion> {
    let (state, local_region) = (parts.catalog.state(), parts.shard_host.local_origin().region);
    let mut writer_regions = Vec::new();
    for region in state.regions() {
        writer_regions.push(WriterRegion {
            region: region.name.clone(),
            origin: region.origin(),
            is_closed_incarnation: false,
        });
        let closed_origins = region.origins().filter(|origin| *origin != region.origin());
        writer_regions.extend(
            closed_origins.filter_map(|origin| WriterRegion::for_closed_incarnation(&region.name, origin)),
        );
    }
    writer_regions.sort_by_key(|writer| {
        (writer.is_closed_incarnation, writer.origin.region != local_region, writer.region.clone())
    });
    writer_regions
}

/// Looks up the leaders of this region's shards, once per shard.
struct LeaderLookup<'a> {
    components: &'a BackendComponents,
    /// The nodes with a Kafka listener, loaded on first use.
    broker_addresses: OnceCell<BTreeMap<NodeId, String>>,
    leader_by_shard: BTreeMap<ShardId, Option<NodeId>>,
}

impl<'a> LeaderLookup<'a> {
    fn new(components: &'a BackendComponents) -> Self {
        Self { components, broker_addresses: OnceCell::new(), leader_by_shard: BTreeMap::new() }
    }

    fn leader_of(&mut self, shard: ShardId) -> Option<NodeId> {
        let Self { components, broker_addresses, leader_by_shard } = self;
        let is_broker = |node: &NodeId| {
            broker_addresses.get_or_init(|| components.region.kafka_addresses()).contains_key(node)
        };
        *leader_by_shard.entry(shard).or_insert_with(|| match components.region.leader_location(shard) {
            LeaderLocation::Remote(node) if is_broker(&node) => Some(node),
            // If the leader has no Kafka listener, this node advertises itself and forwards the requests.
            LeaderLocation::Local(_) | LeaderLocation::Remote(_) => Some(components.local_node.node),
            LeaderLocation::NoLeader => None,
        })
    }

    fn build_view(&mut self, row: &StreamRow) -> StreamView {
        let (state, local_origin) =
            (self.components.catalog.state(), self.components.shard_host.local_origin());
        let mut home = state.homes().get(row.id).cloned();
        let (is_home_region, mut ordered_lane_origins) =
            (home.as_ref().is_some_and(|home| home.origin == local_origin), Vec::new());
        if state.homes().home_of_ordered_stream(row.id).is_some() {
            ordered_lane_origins.extend(state.origins_of(row));
            home = Some(Arc::new(match state.homes().former_home(row.id) {
                Some(former) => StreamHome { origin: local_origin, ..StreamHome::clone(former) },
                None => StreamHome::new(local_origin, false),
            }));
        }
        let mut stream_writer_regions = writer_regions(self.components);
        let regional_history = state.homes().regional_history(row.id).cloned();
        if home.is_some() && regional_history.is_none() {
            stream_writer_regions.clear();
        } else if row.shard_set_shards.is_some() {
            // Keep this region first in the list even if it does not store the stream. Requests for the topic then fail
            // with an explanation, whereas clients would wait forever for an unknown topic.
            stream_writer_regions.retain(|writer| {
                writer.origin == local_origin
                    || state.shard_range(row.custodian(writer.origin), row.shard_set_shards).is_some()
            });
        }
        if let Some(home) = &home {
            let region = self.components.local_node.region.clone();
            stream_writer_regions
                .insert(0, WriterRegion { region, origin: home.view_origin(), is_closed_incarnation: false });
        }
        let partition_count = row.settings.partitions;
        let leader_of_partition = |partition| {
            self.leader_of(self.components.shard_host.local_shard_id(
                row.id,
                Partition(partition),
                row.shard_set_shards,
            ))
        };
        let partition_leaders = (0..partition_count).map(leader_of_partition).collect();
        let topic_rules = meridian_kafka::topic_rules(&row.settings.labels);
        StreamView {
            id: row.id,
            name: row.name.clone(),
            partition_count,
            writer_regions: stream_writer_regions,
            partition_leaders,
            topic_rules,
            is_home_region,
            ordered_lane_origins,
            regional_history,
            write_revision: state.homes().write_revision(row.id),
            is_converting: state.homes().pending_conversion(row.id).is_some(),
            home,
        }
    }
}
