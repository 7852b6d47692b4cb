//! A short-lived cache of the stream metadata that nearly every Kafka request needs.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_kafka::{StreamView, Writer};
use meridian_metadata::catalog::StreamRow;
use meridian_region::Route;
use meridian_types::{NodeId, Partition, ShardId, StreamId};
use parking_lot::Mutex;

use super::Parts;

/// Brief staleness is harmless, because a client that gets an old leader retries.
const KEPT_FOR: Duration = Duration::from_millis(100);
/// The cache is cleared when it reaches this size.
const KEPT: usize = 1024;

/// Caches a [`StreamView`] per stream.
#[derive(Default)]
pub(super) struct Views(Mutex<HashMap<StreamId, Kept>>);

struct Kept {
    /// The catalog replaces this `Arc` when the stream changes, which invalidates the entry.
    row: Arc<StreamRow>,
    at: Instant,
    view: Arc<StreamView>,
}

impl Kept {
    fn is_fresh(&self, row: &Arc<StreamRow>) -> bool {
        Arc::ptr_eq(&self.row, row) && self.at.elapsed() < KEPT_FOR
    }
}

impl Views {
    /// Returns the view of one stream.
    pub fn of(&self, parts: &Parts, row: &Arc<StreamRow>) -> Arc<StreamView> {
        self.look_up(row, &mut Leaders::new(parts))
    }

    /// Returns the views of `rows`, in the same order.
    pub fn of_all(&self, parts: &Parts, rows: &[Arc<StreamRow>]) -> Vec<Arc<StreamView>> {
        let mut leaders = Leaders::new(parts);
        rows.iter().map(|row| self.look_up(row, &mut leaders)).collect()
    }

    fn look_up(&self, row: &Arc<StreamRow>, leaders: &mut Leaders) -> Arc<StreamView> {
        let kept = self.0.lock().get(&row.id).filter(|kept| kept.is_fresh(row)).map(|kept| kept.view.clone());
        kept.unwrap_or_else(|| {
            let view = Arc::new(leaders.view(row));
            self.keep(Kept { row: row.clone(), at: Instant::now(), view: view.clone() });
            view
        })
    }

    fn keep(&self, kept: Kept) {
        let mut all = self.0.lock();
        if all.len() >= KEPT {
            all.clear();
        }
        all.insert(kept.row.id, kept);
    }
}

/// The writers of every stream, in the order of [`StreamView::writers`].
pub(super) fn writers(parts: &Parts) -> Vec<Writer> {
    let (state, home) = (parts.catalog.state(), parts.host.home().region);
    let mut writers = Vec::new();
    for region in state.regions() {
        writers.push(Writer { region: region.name.clone(), origin: region.origin(), is_closed: false });
        let closed = region.origins().filter(|origin| *origin != region.origin());
        writers.extend(closed.filter_map(|origin| Writer::closed(&region.name, origin)));
    }
    writers.sort_by_key(|writer| (writer.is_closed, writer.origin.region != home, writer.region.clone()));
    writers
}

/// Looks up the leaders of this region's shards, once per shard.
struct Leaders<'a> {
    parts: &'a Parts,
    /// The nodes with a Kafka listener, loaded on first use.
    brokers: OnceCell<BTreeMap<NodeId, String>>,
    known: BTreeMap<ShardId, Option<NodeId>>,
}

impl<'a> Leaders<'a> {
    fn new(parts: &'a Parts) -> Self {
        Self { parts, brokers: OnceCell::new(), known: BTreeMap::new() }
    }

    fn of(&mut self, shard: ShardId) -> Option<NodeId> {
        let Self { parts, brokers, known } = self;
        let takes = |node: &NodeId| brokers.get_or_init(|| parts.region.kafka_addresses()).contains_key(node);
        *known.entry(shard).or_insert_with(|| match parts.region.route(shard) {
            Route::There(node) if takes(&node) => Some(node),
            // If the leader has no Kafka listener, this node advertises itself and forwards the requests.
            Route::Here(_) | Route::There(_) => Some(parts.me.node),
            Route::Nowhere => None,
        })
    }

    fn view(&mut self, row: &StreamRow) -> StreamView {
        let writers = writers(self.parts);
        let partitions = row.settings.partitions;
        let leader = |partition| self.of(self.parts.host.home_shard_id(row.id, Partition(partition)));
        let leaders = (0..partitions).map(leader).collect();
        let rules = meridian_kafka::topic_rules(&row.settings.labels);
        StreamView { id: row.id, name: row.name.clone(), partitions, writers, leaders, rules }
    }
}
