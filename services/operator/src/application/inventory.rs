//! The operator's in-memory inventory of application resources, such as streams and grants. It decides each resource's
//! tenant and reconciliation job. If two resources describe one Meridian object, it decides which one manages the
//! object. Does no I/O.
//!
//! Every method that changes the inventory returns the resources whose job has changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use meridian_resources::{DeletionPolicy, Kind, ObjectId, Resource, Spec};
use meridian_sdk::types::TenantName;

use super::failure::ReconcileFailure;
use super::item::{CachedResource, RegionKey, ResourceKey, TargetObject};
use crate::finalizer;

pub const DUPLICATE_REASON: &str = "Duplicate";

#[derive(Debug)]
pub struct ReconcileJob {
    pub resource: Arc<CachedResource>,
    pub action: JobAction,
}

#[derive(Debug, PartialEq)]
pub enum JobAction {
    /// Create or update the object in the Meridian cluster to match the spec.
    Apply(TargetObject, Arc<Resource>),
    /// Only record why the resource cannot be applied.
    ReportFailure(ReconcileFailure),
    /// Delete the object if the deletion policy says so, and remove the finalizer.
    Delete(TargetObject),
    /// Remove the finalizer, but keep the object in the Meridian cluster. The string gives the reason.
    RemoveFinalizer(String),
}

impl ReconcileJob {
    /// Whether the status shows that this job has already been done.
    pub fn is_already_done(&self) -> bool {
        let item = &self.resource;
        match &self.action {
            JobAction::Apply(target, _) => {
                item.is_ready()
                    && item.manages(target)
                    && finalizer::is_present(&item.object) == needs_finalizer(item)
            }
            JobAction::ReportFailure(failure) => item.ready_condition().is_some_and(|condition| {
                condition.reason == failure.reason && condition.message == failure.message
            }),
            JobAction::Delete(_) | JobAction::RemoveFinalizer(_) => false,
        }
    }

    /// Returns a key for the Meridian object that the job changes. Jobs with the same key must not run at the same
    /// time. The key omits the tenant, so service accounts with the same name in different tenants share it.
    pub fn lock_key(&self) -> Option<String> {
        match &self.action {
            JobAction::Apply(target, _) | JobAction::Delete(target) => {
                Some(format!("{} {}", target.cluster_uuid, target.id))
            }
            JobAction::ReportFailure(_) | JobAction::RemoveFinalizer(_) => None,
        }
    }
}

pub fn needs_finalizer(item: &CachedResource) -> bool {
    item.spec.as_ref().is_ok_and(|spec| spec.deletion_policy() == DeletionPolicy::Delete)
}

/// A Meridian cluster's UUID, and the id of an object in that cluster.
type ClusterObjectKey = (String, ObjectId);

/// A tenant whose spec lists a namespace, so that the namespace's resources may belong to the tenant.
#[derive(Clone, Debug, PartialEq)]
struct TenantBinding {
    tenant: TenantName,
    /// The tenant's object in the Meridian cluster, or an error until that object exists.
    tenant_target: Result<TargetObject, ReconcileFailure>,
}

#[derive(Debug, PartialEq)]
struct ResolvedSpec {
    /// The Meridian object that the resource describes. If the spec has become invalid, this stays the object that the
    /// resource already manages.
    target: Option<TargetObject>,
    desired_resource: Result<Arc<Resource>, ReconcileFailure>,
}

struct InventoryEntry {
    resource: Arc<CachedResource>,
    resolved_spec: ResolvedSpec,
}

impl InventoryEntry {
    fn described_object(&self) -> Option<ClusterObjectKey> {
        let target = self.resolved_spec.target.as_ref().filter(|_| self.resource.deleted_at().is_none())?;
        Some(cluster_object_key(target))
    }
}

fn cluster_object_key(target: &TargetObject) -> ClusterObjectKey {
    (target.cluster_uuid.clone(), target.id.clone())
}

#[derive(Default)]
pub struct ResourceInventory {
    entries: BTreeMap<ResourceKey, InventoryEntry>,
    /// The resources that describe each object, oldest first. Resources that are being deleted are left out.
    resources_by_object: HashMap<ClusterObjectKey, BTreeSet<(Timestamp, ResourceKey)>>,
    /// The cluster UUID of each region that exists, once it is known.
    cluster_uuid_by_region: HashMap<RegionKey, Option<String>>,
    /// The tenants of each namespace, with the usable ones first.
    tenants_by_namespace: HashMap<String, Vec<TenantBinding>>,
}

impl ResourceInventory {
    pub fn insert(&mut self, item: CachedResource) -> Vec<ResourceKey> {
        let is_tenant = item.key.kind == Kind::Tenant;
        let mut changed = Vec::new();
        self.resolve_and_store(Arc::new(item), &mut changed);
        if is_tenant {
            self.recompute_namespace_tenants(&mut changed);
        }
        changed
    }

    pub fn remove(&mut self, key: &ResourceKey) -> Vec<ResourceKey> {
        let mut changed = Vec::new();
        if let Some(entry) = self.entries.remove(key) {
            self.remove_from_object_index(&entry, &mut changed);
        }
        if key.kind == Kind::Tenant {
            self.recompute_namespace_tenants(&mut changed);
        }
        changed
    }

    /// Replaces all resources of a kind with the result of a new listing.
    pub fn replace_all_of_kind(&mut self, kind: Kind, items: Vec<CachedResource>) -> Vec<ResourceKey> {
        let mut absent: BTreeSet<ResourceKey> = self.keys(kind).collect();
        let mut changed = Vec::new();
        for item in items {
            absent.remove(&item.key);
            changed.extend(self.insert(item));
        }
        for key in absent {
            changed.extend(self.remove(&key));
        }
        changed
    }

    /// Applies `update` to the map from region to cluster UUID, and returns the resources whose job has changed.
    pub fn update_regions(
        &mut self,
        update: impl FnOnce(&mut HashMap<RegionKey, Option<String>>),
    ) -> Vec<ResourceKey> {
        let before = self.cluster_uuid_by_region.clone();
        update(&mut self.cluster_uuid_by_region);
        let mut changed = Vec::new();
        if self.cluster_uuid_by_region != before {
            self.resolve_specs_in_namespace("", &mut changed);
            self.recompute_namespace_tenants(&mut changed);
        }
        changed
    }

    pub fn keys(&self, kind: Kind) -> impl Iterator<Item = ResourceKey> {
        self.entries.keys().filter(move |key| key.kind == kind).cloned()
    }

    pub fn resources(&self) -> impl Iterator<Item = &CachedResource> {
        self.entries.values().map(|entry| entry.resource.as_ref())
    }

    pub fn jobs(&self) -> impl Iterator<Item = ReconcileJob> {
        self.entries.keys().filter_map(|key| self.job(key))
    }

    /// Returns the resource's job. Returns `None` if the resource is gone, or is being deleted and lacks the operator's
    /// finalizer.
    pub fn job(&self, key: &ResourceKey) -> Option<ReconcileJob> {
        let entry = self.entries.get(key)?;
        let ResolvedSpec { target, desired_resource } = &entry.resolved_spec;
        let rival = self.older_resource_for_same_object(entry);
        let action = if entry.resource.deleted_at().is_some() {
            if !finalizer::is_present(&entry.resource.object) {
                return None;
            }
            match (target, rival) {
                (_, Some(rival)) => JobAction::RemoveFinalizer(format!("{rival} manages it now")),
                (Some(target), None) => JobAction::Delete(target.clone()),
                (None, None) => JobAction::RemoveFinalizer(desired_resource.as_ref().err()?.message.clone()),
            }
        } else {
            match (target, desired_resource, rival) {
                (_, Err(failure), _) => JobAction::ReportFailure(failure.clone()),
                (Some(target), _, Some(rival)) => JobAction::ReportFailure(ReconcileFailure::permanent(
                    DUPLICATE_REASON,
                    format!("{} is managed by the older {rival}; delete one of the two resources", target.id),
                )),
                (target, Ok(resource), _) => JobAction::Apply(target.clone()?, resource.clone()),
            }
        };
        Some(ReconcileJob { resource: entry.resource.clone(), action })
    }

    /// Returns the oldest resource that describes the same Meridian object as `entry`, and so manages the object.
    /// Returns `None` if that is `entry` itself.
    fn older_resource_for_same_object(&self, entry: &InventoryEntry) -> Option<&ResourceKey> {
        let (_, oldest) = self
            .resources_by_object
            .get(&cluster_object_key(entry.resolved_spec.target.as_ref()?))?
            .first()?;
        (*oldest != entry.resource.key).then_some(oldest)
    }

    fn resolve_and_store(&mut self, resource: Arc<CachedResource>, changed: &mut Vec<ResourceKey>) {
        let key = resource.key.clone();
        let entry = InventoryEntry { resolved_spec: self.resolve_spec(&resource), resource };
        let previous = self.entries.remove(&key);
        // Most updates are the operator's own status writes, which must not cause more work.
        let is_same = previous.as_ref().is_some_and(|previous| {
            let (old, new) = (previous.resource.metadata(), entry.resource.metadata());
            (&old.uid, old.generation, &old.deletion_timestamp)
                == (&new.uid, new.generation, &new.deletion_timestamp)
                && previous.resolved_spec == entry.resolved_spec
        });
        if !is_same {
            changed.push(key.clone());
            if let Some(previous) = &previous {
                self.remove_from_object_index(previous, changed);
            }
            if let Some(claim) = entry.described_object() {
                let claimants = self.resources_by_object.entry(claim).or_default();
                changed.extend(claimants.iter().map(|(_, key)| key.clone()));
                claimants.insert((entry.resource.created_at(), key.clone()));
            }
        }
        self.entries.insert(key, entry);
    }

    fn remove_from_object_index(&mut self, entry: &InventoryEntry, changed: &mut Vec<ResourceKey>) {
        let Some(claim) = entry.described_object() else { return };
        let Some(claimants) = self.resources_by_object.get_mut(&claim) else { return };
        claimants.remove(&(entry.resource.created_at(), entry.resource.key.clone()));
        changed.extend(claimants.iter().map(|(_, key)| key.clone()));
        if claimants.is_empty() {
            self.resources_by_object.remove(&claim);
        }
    }

    fn entries_in_namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a InventoryEntry> {
        let kind = Kind::ALL.into_iter().min().unwrap_or(Kind::Tenant);
        let first = ResourceKey { namespace: namespace.to_owned(), kind, name: String::new() };
        self.entries
            .range(first..)
            .take_while(move |(key, _)| key.namespace == namespace)
            .map(|(_, entry)| entry)
    }

    fn resolve_specs_in_namespace(&mut self, namespace: &str, changed: &mut Vec<ResourceKey>) {
        let items: Vec<_> =
            self.entries_in_namespace(namespace).map(|entry| entry.resource.clone()).collect();
        for item in items {
            self.resolve_and_store(item, changed);
        }
    }

    /// Recomputes the tenants of every namespace. If a namespace's tenants have changed, resolves the specs of its
    /// resources again.
    fn recompute_namespace_tenants(&mut self, changed: &mut Vec<ResourceKey>) {
        let mut tenants: Vec<&InventoryEntry> = self.entries_in_namespace("").collect();
        tenants
            .sort_by_key(|entry| (self.usable_tenant_target(entry).is_none(), entry.resource.created_at()));
        let mut bindings: HashMap<String, Vec<TenantBinding>> = HashMap::new();
        for entry in tenants {
            let Ok(Spec::Tenant(spec)) = &entry.resource.spec else { continue };
            let Ok(tenant) = TenantName::new(spec.name.as_deref().unwrap_or(&entry.resource.key.name)) else {
                continue;
            };
            let target = self.usable_tenant_target(entry).cloned().ok_or_else(|| {
                let message = format!("{} is not ready; see its conditions", entry.resource.key);
                ReconcileFailure::transient("TenantNotReady", message)
            });
            for namespace in &spec.namespaces {
                let listed = bindings.entry(namespace.clone()).or_default();
                if listed.iter().all(|binding| binding.tenant != tenant) {
                    listed.push(TenantBinding { tenant: tenant.clone(), tenant_target: target.clone() });
                }
            }
        }
        let before = std::mem::replace(&mut self.tenants_by_namespace, bindings);
        let is_changed =
            |namespace: &&String| before.get(*namespace) != self.tenants_by_namespace.get(*namespace);
        let namespaces: BTreeSet<String> =
            before.keys().chain(self.tenants_by_namespace.keys()).filter(is_changed).cloned().collect();
        for namespace in namespaces {
            self.resolve_specs_in_namespace(&namespace, changed);
        }
    }

    /// Returns the tenant's object in the Meridian cluster, if other resources may use it. A tenant stays usable while
    /// it is being deleted or has an invalid quota, so that its resources can still be changed and deleted.
    fn usable_tenant_target<'a>(&self, tenant: &'a InventoryEntry) -> Option<&'a TargetObject> {
        tenant.resolved_spec.target.as_ref().filter(|target| {
            tenant.resource.manages(target) && self.older_resource_for_same_object(tenant).is_none()
        })
    }

    fn resolve_spec(&self, item: &CachedResource) -> ResolvedSpec {
        let located = item
            .spec
            .as_ref()
            .map_err(ReconcileFailure::clone)
            .and_then(|spec| Ok((spec, self.find_tenant_and_cluster(item, spec)?)));
        let (spec, (tenant, region, cluster_uuid)) = match located {
            Ok(located) => located,
            Err(failure) => return ResolvedSpec { target: None, desired_resource: Err(failure) },
        };
        let desired_resource = Resource::new(&item.key.name, &tenant, spec.clone())
            .map(Arc::new)
            .map_err(ReconcileFailure::from);
        let id = match &desired_resource {
            Ok(resource) => Some(resource.id().clone()),
            Err(_) => item.status.object.clone().filter(|id| id.kind == Kind::Tenant || id.tenant == tenant),
        };
        ResolvedSpec { target: id.map(|id| TargetObject { region, cluster_uuid, id }), desired_resource }
    }

    /// Returns the tenant, the region and the cluster UUID of a resource.
    fn find_tenant_and_cluster(
        &self,
        item: &CachedResource,
        spec: &Spec,
    ) -> Result<(TenantName, RegionKey, String), ReconcileFailure> {
        if let Spec::Tenant(spec) = spec {
            let missing = || {
                ReconcileFailure::permanent(
                    "InvalidSpec",
                    "regionRef is missing; name a MeridianRegion".to_owned(),
                )
            };
            let reference = spec.region_ref.as_ref().ok_or_else(missing)?;
            let region = RegionKey { namespace: reference.namespace.clone(), name: reference.name.clone() };
            return match self.cluster_uuid_by_region.get(&region) {
                Some(Some(cluster_uuid)) => Ok((TenantName::default(), region, cluster_uuid.clone())),
                Some(None) => {
                    Err(ReconcileFailure::transient("RegionNotReady", format!("{region} has no cluster yet")))
                }
                None => Err(ReconcileFailure::permanent(
                    "RegionNotFound",
                    format!("{region} does not exist; create it, or correct regionRef"),
                )),
            };
        }
        let namespace = &item.key.namespace;
        let bindings = self.tenants_by_namespace.get(namespace).map(Vec::as_slice).unwrap_or_default();
        let allowed: Vec<TenantName> = bindings.iter().map(|binding| binding.tenant.clone()).collect();
        let tenant = spec.select_tenant(namespace, &allowed).map_err(|error| {
            let mut failure = ReconcileFailure::from(error);
            if matches!(spec, Spec::ServiceAccount(_) | Spec::Grant(_)) {
                failure.message +=
                    ". Access that this resource has already given stays in effect until it is revoked in Meridian";
            }
            failure
        })?;
        let binding = bindings.iter().find(|binding| binding.tenant == tenant);
        let TargetObject { region, cluster_uuid, .. } =
            binding.expect("the tenant is one of those allowed").tenant_target.clone()?;
        Ok((tenant, region, cluster_uuid))
    }
}

#[cfg(test)]
#[path = "inventory_tests.rs"]
mod tests;
