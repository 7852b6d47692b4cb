//! The controller's view of all application resources, free of I/O. It decides which tenant a resource belongs to, which of two
//! resources manages an object, and what has to be done for each.
//!
//! Every method that changes the view returns the resources whose job has changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use meridian_resources::{DeletionPolicy, Kind, ObjectId, Resource, Spec};
use meridian_sdk::types::TenantName;

use super::failure::Failure;
use super::item::{Item, Key, RegionKey, Target};
use crate::finalizer;

pub const DUPLICATE: &str = "Duplicate";

#[derive(Debug)]
pub struct Job {
    pub item: Arc<Item>,
    pub task: Task,
}

#[derive(Debug, PartialEq)]
pub enum Task {
    /// Make the object match the spec.
    Apply(Target, Arc<Resource>),
    /// Only record why the resource cannot be applied.
    Report(Failure),
    /// Delete the object if the deletion policy says so, and remove the finalizer.
    Delete(Target),
    /// Remove the finalizer and keep the object, for the given reason.
    Release(String),
}

impl Job {
    /// Whether the status shows that this job has already been done.
    pub fn is_done(&self) -> bool {
        let item = &self.item;
        match &self.task {
            Task::Apply(target, _) => {
                item.is_ready()
                    && item.manages(target)
                    && finalizer::is_present(&item.object) == needs_finalizer(item)
            }
            Task::Report(failure) => item.condition().is_some_and(|condition| {
                condition.reason == failure.reason && condition.message == failure.message
            }),
            Task::Delete(_) | Task::Release(_) => false,
        }
    }

    /// Jobs with the same lock must not run at the same time. Unlike a claim, it covers equally named accounts of different tenants.
    pub fn lock(&self) -> Option<String> {
        match &self.task {
            Task::Apply(target, _) | Task::Delete(target) => {
                Some(format!("{} {}", target.cluster_uuid, target.id))
            }
            Task::Report(_) | Task::Release(_) => None,
        }
    }
}

pub fn needs_finalizer(item: &Item) -> bool {
    item.spec.as_ref().is_ok_and(|spec| spec.deletion_policy() == DeletionPolicy::Delete)
}

/// A cluster's UUID and an object in it.
type Claim = (String, ObjectId);

/// A tenant that lists a namespace.
#[derive(Clone, Debug, PartialEq)]
struct Binding {
    tenant: TenantName,
    /// The tenant's own target, once the tenant exists in the cluster.
    target: Result<Target, Failure>,
}

#[derive(Debug, PartialEq)]
struct Resolution {
    /// The object that the resource describes. A resource whose spec has become invalid keeps the object that it manages.
    target: Option<Target>,
    desired: Result<Arc<Resource>, Failure>,
}

struct Entry {
    item: Arc<Item>,
    resolution: Resolution,
}

impl Entry {
    fn claim(&self) -> Option<Claim> {
        let target = self.resolution.target.as_ref().filter(|_| self.item.deleted_at().is_none())?;
        Some(claim_of(target))
    }
}

fn claim_of(target: &Target) -> Claim {
    (target.cluster_uuid.clone(), target.id.clone())
}

#[derive(Default)]
pub struct Inventory {
    entries: BTreeMap<Key, Entry>,
    /// The resources that describe each object, oldest first. Resources that are being deleted are left out.
    claims: HashMap<Claim, BTreeSet<(Timestamp, Key)>>,
    /// The cluster UUID of each region that exists, once it is known.
    regions: HashMap<RegionKey, Option<String>>,
    /// The tenants of each namespace, with the usable ones first.
    bindings: HashMap<String, Vec<Binding>>,
}

impl Inventory {
    pub fn insert(&mut self, item: Item) -> Vec<Key> {
        let is_tenant = item.key.kind == Kind::Tenant;
        let mut changed = Vec::new();
        self.store(Arc::new(item), &mut changed);
        if is_tenant {
            self.rebind(&mut changed);
        }
        changed
    }

    pub fn remove(&mut self, key: &Key) -> Vec<Key> {
        let mut changed = Vec::new();
        if let Some(entry) = self.entries.remove(key) {
            self.unclaim(&entry, &mut changed);
        }
        if key.kind == Kind::Tenant {
            self.rebind(&mut changed);
        }
        changed
    }

    /// Replaces all resources of a kind with the result of a new listing.
    pub fn replace(&mut self, kind: Kind, items: Vec<Item>) -> Vec<Key> {
        let mut absent: BTreeSet<Key> = self.keys(kind).collect();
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

    /// Changes the map from each existing region to its cluster's UUID.
    pub fn update_regions(
        &mut self,
        update: impl FnOnce(&mut HashMap<RegionKey, Option<String>>),
    ) -> Vec<Key> {
        let before = self.regions.clone();
        update(&mut self.regions);
        let mut changed = Vec::new();
        if self.regions != before {
            self.resolve_namespace("", &mut changed);
            self.rebind(&mut changed);
        }
        changed
    }

    pub fn keys(&self, kind: Kind) -> impl Iterator<Item = Key> {
        self.entries.keys().filter(move |key| key.kind == kind).cloned()
    }

    pub fn items(&self) -> impl Iterator<Item = &Item> {
        self.entries.values().map(|entry| entry.item.as_ref())
    }

    pub fn jobs(&self) -> impl Iterator<Item = Job> {
        self.entries.keys().filter_map(|key| self.job(key))
    }

    /// Returns `None` if the resource is gone, or is being deleted without waiting for the operator.
    pub fn job(&self, key: &Key) -> Option<Job> {
        let entry = self.entries.get(key)?;
        let Resolution { target, desired } = &entry.resolution;
        let rival = self.rival(entry);
        let task = if entry.item.deleted_at().is_some() {
            if !finalizer::is_present(&entry.item.object) {
                return None;
            }
            match (target, rival) {
                (_, Some(rival)) => Task::Release(format!("{rival} manages it now")),
                (Some(target), None) => Task::Delete(target.clone()),
                (None, None) => Task::Release(desired.as_ref().err()?.message.clone()),
            }
        } else {
            match (target, desired, rival) {
                (_, Err(failure), _) => Task::Report(failure.clone()),
                (Some(target), _, Some(rival)) => Task::Report(Failure::permanent(
                    DUPLICATE,
                    format!("{} is managed by the older {rival}; delete one of the two resources", target.id),
                )),
                (target, Ok(resource), _) => Task::Apply(target.clone()?, resource.clone()),
            }
        };
        Some(Job { item: entry.item.clone(), task })
    }

    /// Returns the resource that manages the entry's object, unless that is the entry itself.
    fn rival(&self, entry: &Entry) -> Option<&Key> {
        let (_, oldest) = self.claims.get(&claim_of(entry.resolution.target.as_ref()?))?.first()?;
        (*oldest != entry.item.key).then_some(oldest)
    }

    fn store(&mut self, item: Arc<Item>, changed: &mut Vec<Key>) {
        let key = item.key.clone();
        let entry = Entry { resolution: self.resolve(&item), item };
        let previous = self.entries.remove(&key);
        // Most updates are the operator's own status writes, which must not cause more work.
        let is_same = previous.as_ref().is_some_and(|previous| {
            let (old, new) = (previous.item.metadata(), entry.item.metadata());
            (&old.uid, old.generation, &old.deletion_timestamp)
                == (&new.uid, new.generation, &new.deletion_timestamp)
                && previous.resolution == entry.resolution
        });
        if !is_same {
            changed.push(key.clone());
            if let Some(previous) = &previous {
                self.unclaim(previous, changed);
            }
            if let Some(claim) = entry.claim() {
                let claimants = self.claims.entry(claim).or_default();
                changed.extend(claimants.iter().map(|(_, key)| key.clone()));
                claimants.insert((entry.item.created_at(), key.clone()));
            }
        }
        self.entries.insert(key, entry);
    }

    fn unclaim(&mut self, entry: &Entry, changed: &mut Vec<Key>) {
        let Some(claim) = entry.claim() else { return };
        let Some(claimants) = self.claims.get_mut(&claim) else { return };
        claimants.remove(&(entry.item.created_at(), entry.item.key.clone()));
        changed.extend(claimants.iter().map(|(_, key)| key.clone()));
        if claimants.is_empty() {
            self.claims.remove(&claim);
        }
    }

    fn in_namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Entry> {
        let kind = Kind::ALL.into_iter().min().unwrap_or(Kind::Tenant);
        let first = Key { namespace: namespace.to_owned(), kind, name: String::new() };
        self.entries
            .range(first..)
            .take_while(move |(key, _)| key.namespace == namespace)
            .map(|(_, entry)| entry)
    }

    fn resolve_namespace(&mut self, namespace: &str, changed: &mut Vec<Key>) {
        let items: Vec<_> = self.in_namespace(namespace).map(|entry| entry.item.clone()).collect();
        for item in items {
            self.store(item, changed);
        }
    }

    /// Recomputes the tenants of every namespace, and resolves the resources of those whose tenants have changed.
    fn rebind(&mut self, changed: &mut Vec<Key>) {
        let mut tenants: Vec<&Entry> = self.in_namespace("").collect();
        tenants.sort_by_key(|entry| (self.usable_target(entry).is_none(), entry.item.created_at()));
        let mut bindings: HashMap<String, Vec<Binding>> = HashMap::new();
        for entry in tenants {
            let Ok(Spec::Tenant(spec)) = &entry.item.spec else { continue };
            let Ok(tenant) = TenantName::new(spec.name.as_deref().unwrap_or(&entry.item.key.name)) else {
                continue;
            };
            let target = self.usable_target(entry).cloned().ok_or_else(|| {
                let message = format!("{} is not ready; see its conditions", entry.item.key);
                Failure::transient("TenantNotReady", message)
            });
            for namespace in &spec.namespaces {
                let listed = bindings.entry(namespace.clone()).or_default();
                if listed.iter().all(|binding| binding.tenant != tenant) {
                    listed.push(Binding { tenant: tenant.clone(), target: target.clone() });
                }
            }
        }
        let before = std::mem::replace(&mut self.bindings, bindings);
        let is_changed = |namespace: &&String| before.get(*namespace) != self.bindings.get(*namespace);
        let namespaces: BTreeSet<String> =
            before.keys().chain(self.bindings.keys()).filter(is_changed).cloned().collect();
        for namespace in namespaces {
            self.resolve_namespace(&namespace, changed);
        }
    }

    /// A tenant stays usable while it is deleted or has an invalid quota, so that its resources can still be changed and deleted.
    fn usable_target<'a>(&self, tenant: &'a Entry) -> Option<&'a Target> {
        tenant
            .resolution
            .target
            .as_ref()
            .filter(|target| tenant.item.manages(target) && self.rival(tenant).is_none())
    }

    fn resolve(&self, item: &Item) -> Resolution {
        let located =
            item.spec.as_ref().map_err(Failure::clone).and_then(|spec| Ok((spec, self.locate(item, spec)?)));
        let (spec, (tenant, region, cluster_uuid)) = match located {
            Ok(located) => located,
            Err(failure) => return Resolution { target: None, desired: Err(failure) },
        };
        let desired =
            Resource::new(&item.key.name, &tenant, spec.clone()).map(Arc::new).map_err(Failure::from);
        let id = match &desired {
            Ok(resource) => Some(resource.id().clone()),
            Err(_) => item.status.object.clone().filter(|id| id.kind == Kind::Tenant || id.tenant == tenant),
        };
        Resolution { target: id.map(|id| Target { region, cluster_uuid, id }), desired }
    }

    /// Returns the tenant, the region and the cluster UUID of a resource.
    fn locate(&self, item: &Item, spec: &Spec) -> Result<(TenantName, RegionKey, String), Failure> {
        if let Spec::Tenant(spec) = spec {
            let missing = || {
                Failure::permanent("InvalidSpec", "regionRef is missing; name a MeridianRegion".to_owned())
            };
            let reference = spec.region_ref.as_ref().ok_or_else(missing)?;
            let region = RegionKey { namespace: reference.namespace.clone(), name: reference.name.clone() };
            return match self.regions.get(&region) {
                Some(Some(cluster_uuid)) => Ok((TenantName::default(), region, cluster_uuid.clone())),
                Some(None) => {
                    Err(Failure::transient("RegionNotReady", format!("{region} has no cluster yet")))
                }
                None => Err(Failure::permanent(
                    "RegionNotFound",
                    format!("{region} does not exist; create it, or correct regionRef"),
                )),
            };
        }
        let namespace = &item.key.namespace;
        let bindings = self.bindings.get(namespace).map(Vec::as_slice).unwrap_or_default();
        let allowed: Vec<TenantName> = bindings.iter().map(|binding| binding.tenant.clone()).collect();
        let tenant = spec.select_tenant(namespace, &allowed)?;
        let binding = bindings.iter().find(|binding| binding.tenant == tenant);
        let Target { region, cluster_uuid, .. } =
            binding.expect("the tenant is one of those allowed").target.clone()?;
        Ok((tenant, region, cluster_uuid))
    }
}

#[cfg(test)]
#[path = "inventory_tests.rs"]
mod tests;
