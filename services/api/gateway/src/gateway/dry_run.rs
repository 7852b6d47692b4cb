//! The private state of one dry run (docs/internals/dry-runs.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_access::{Grants, Identity, Permission, Resource};
use meridian_enforcement::SchemaCache;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_metadata::{PlacementHandle, ProposeError};
use meridian_reads::context::NodeContext;
use meridian_types::{NodeId, StreamId, TenantId};
use meridian_wire::ApiError;
use meridian_wire::v1::{self, consequence::Kind};
use parking_lot::Mutex;

/// Groups and queues by stream and name. `None` stands for one that does not exist.
type GroupTable = BTreeMap<(StreamId, String), Option<v1::Group>>;

/// A permission that the caller lacks, although the call continued.
pub struct DeferredDenial {
    pub error: ApiError,
    /// Whether the caller may view the object's whole tenant.
    pub may_view_tenant: bool,
}

pub struct DryRun {
    /// The node, with a fork of the catalog.
    pub(super) context: NodeContext,
    /// The shared cache is keyed by revisions, which real schemas will reuse.
    pub(super) schema_cache: SchemaCache,
    /// A fork of this region's placement.
    pub placement: PlacementHandle,
    pub initial_catalog: Arc<Catalog>,
    /// The nodes that the fork assumes to have confirmed the deletions of each tenant's streams.
    pub assumed_confirmations: Mutex<BTreeMap<TenantId, BTreeSet<NodeId>>>,
    groups: Mutex<GroupTable>,
    consequences: Mutex<Vec<v1::Consequence>>,
    viewer_scope: Mutex<Option<Resource>>,
    deferred_denial: Mutex<Option<DeferredDenial>>,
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
            assumed_confirmations: Mutex::default(),
            groups: Mutex::default(),
            consequences: Mutex::default(),
            viewer_scope: Mutex::default(),
            deferred_denial: Mutex::default(),
        }
    }

    /// Unless `scope` is `None`, lets the next call continue with only the permission `view`. Where the call needs a
    /// permission on the cluster, `view` on `scope` is enough.
    pub fn set_viewer_scope(&self, scope: Option<Resource>) {
        *self.viewer_scope.lock() = scope;
    }

    pub(crate) fn defer_denial(
        &self,
        grants: &Grants,
        identity: &Identity,
        resource: &Resource,
        error: ApiError,
    ) -> Result<(), ApiError> {
        let Some(scope) = self.viewer_scope.lock().clone() else { return Err(error) };
        let object = if *resource == Resource::Cluster { &scope } else { resource };
        let may_view = |resource: &Resource| grants.authorize(identity, Permission::View, resource).is_ok();
        // No principal may change a system stream.
        if !may_view(object) || object.tenant().is_some_and(|tenant| tenant.is_system()) {
            return Err(error);
        }
        let may_view_tenant =
            object.tenant().is_none_or(|tenant| may_view(&Resource::Tenant(tenant.clone())));
        self.deferred_denial.lock().get_or_insert(DeferredDenial { error, may_view_tenant });
        Ok(())
    }

    /// Returns the first denial of the last call.
    pub fn take_deferred_denial(&self) -> Option<DeferredDenial> {
        self.deferred_denial.lock().take()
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
