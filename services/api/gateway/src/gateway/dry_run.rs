//! The private state of one dry run (docs/internals/dry-runs.md).

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_enforcement::SchemaCache;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_metadata::{PlacementHandle, ProposeError};
use meridian_reads::context::NodeContext;
use meridian_types::StreamId;
use meridian_wire::v1::{self, consequence::Kind};
use parking_lot::Mutex;

/// Groups and queues by stream and name. `None` stands for one that does not exist.
type GroupTable = BTreeMap<(StreamId, String), Option<v1::Group>>;

pub struct DryRun {
    /// The node, with a fork of the catalog.
    pub(super) context: NodeContext,
    /// The shared cache is keyed by revisions, which real schemas will reuse.
    pub(super) schema_cache: SchemaCache,
    /// A fork of this region's placement.
    pub placement: PlacementHandle,
    pub initial_catalog: Arc<Catalog>,
    groups: Mutex<GroupTable>,
    consequences: Mutex<Vec<v1::Consequence>>,
}

impl DryRun {
    /// Forks the catalog and the placement, after read barriers with the given outcomes.
    pub fn new(
        node: &NodeContext,
        catalog_barrier: Result<(), ProposeError>,
        placement_barrier: Result<(), ProposeError>,
    ) -> Self {
        let catalog = node.catalog().fork(catalog_barrier);
        Self {
            initial_catalog: catalog.state(),
            context: node.with_catalog(catalog),
            schema_cache: SchemaCache::default(),
            placement: node.region().placement_group().fork(placement_barrier),
            groups: Mutex::default(),
            consequences: Mutex::default(),
        }
    }

    /// Returns a stream as it was before the dry run.
    pub fn initial_stream(&self, stream: StreamId) -> Option<&Arc<StreamRow>> {
        self.initial_catalog.stream(stream)
    }

    /// Returns the groups and queues of a stream that the dry run has changed, by name.
    pub fn groups_of(&self, stream: StreamId) -> BTreeMap<String, Option<v1::Group>> {
        let groups = self.groups.lock();
        let entries = groups.range((stream, String::new())..).take_while(|(key, _)| key.0 == stream);
        entries.map(|(key, group)| (key.1.clone(), group.clone())).collect()
    }

    /// Returns `None` if the dry run has not changed the group.
    pub fn group(&self, stream: StreamId, name: &str) -> Option<Option<v1::Group>> {
        self.groups.lock().get(&(stream, name.to_owned())).cloned()
    }

    pub fn set_group(&self, stream: StreamId, name: &str, group: Option<v1::Group>) {
        self.groups.lock().insert((stream, name.to_owned()), group);
    }

    /// Adds a consequence that the catalog does not show. `effect` completes "OBJECT will …".
    pub fn report(&self, kind: Kind, object: &str, effect: &str) {
        let message = format!("{object} will {effect}");
        self.consequences.lock().push(v1::Consequence {
            kind: kind.into(),
            object: object.to_owned(),
            message,
        });
    }

    pub fn take_consequences(&self) -> Vec<v1::Consequence> {
        std::mem::take(&mut *self.consequences.lock())
    }
}
