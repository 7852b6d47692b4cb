//! Plans, validates, applies and exports resources of any kind in one cluster.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::BoxFuture;
use meridian_sdk::{Admin, Client, ClientOptions, v1};
use meridian_types::TenantName;
use parking_lot::Mutex;

use crate::account::ServiceAccounts;
use crate::calls::validate_in_parts;
use crate::change::{Change, ChangeAction, ExistingObject};
use crate::concurrency::run_concurrently;
use crate::error::{Error, empty_if_unsupported, none_if_not_found};
use crate::listing::Listing;
use crate::object::{Kind, ObjectId};
use crate::object_reader::ObjectReader;
use crate::resource::{Resource, Spec};
use crate::stream::forget_regions;

/// The reconcilers for one cluster. Regional groups belong to the region that the client connects to.
#[derive(Clone)]
pub struct ClusterReconciler(Arc<Inner>);

struct Inner {
    client: Client,
    options: ClientOptions,
    tenant_admins: Mutex<HashMap<TenantName, Admin>>,
    /// Held while a service account is checked and changed, so that two tenants cannot both claim a name.
    service_account_lock: tokio::sync::Mutex<()>,
}

impl ClusterReconciler {
    /// Creates a reconciler. `client` must not use [`Client::in_own_tenant`]. `options` applies to the clients that are
    /// created for other tenants.
    pub fn new(client: Client, options: ClientOptions) -> Self {
        let (tenant_admins, service_account_lock) = Default::default();
        Self(Arc::new(Inner { client, options, tenant_admins, service_account_lock }))
    }

    /// Returns a client for a tenant's objects of one kind.
    pub(crate) fn admin(&self, kind: Kind, tenant: &TenantName) -> Result<Admin, Error> {
        if matches!(kind, Kind::Tenant | Kind::ServiceAccount | Kind::Grant) {
            return Ok(self.0.client.admin());
        }
        let mut admins = self.0.tenant_admins.lock();
        if let Some(admin) = admins.get(tenant) {
            return Ok(admin.clone());
        }
        let options = ClientOptions { tenant: tenant.clone(), ..self.0.options.clone() };
        let admin = self.0.client.with_options(options)?.admin();
        admins.insert(tenant.clone(), admin.clone());
        Ok(admin)
    }

    /// Plans and validates the change of one object, for a caller that cannot ask for confirmation.
    ///
    /// # Errors
    /// See [`Error::reason`].
    pub async fn plan_unattended(&self, resource: &Resource) -> Result<Option<Change>, Error> {
        let observer = ObjectReader::default();
        let Some(mut change) = self.plan_one(&observer, resource).await? else { return Ok(None) };
        if let Some(regions) = change.omitted_regions.take() {
            return Err(Error::RegionsOmitted(regions));
        }
        let refusal = self.validate(vec![&mut change]).await.pop();
        refusal.map_or(Ok(Some(change)), |(_, error)| Err(error))
    }

    /// Checks the changes, in order, with a dry run. Records the consequences in them, and returns the refusals.
    pub async fn validate(&self, changes: Vec<&mut Change>) -> Vec<(ObjectId, Error)> {
        let calls: Vec<v1::ProposedChange> =
            changes.iter().flat_map(|change| change.calls.0.clone()).collect();
        let (admin, mut refusals) = (self.0.client.admin(), Vec::new());
        let mut results = validate_in_parts(&admin, calls).await.into_iter();
        for change in changes {
            let own = results.by_ref().take(change.calls.0.len()).collect();
            refusals.extend(change.record_dry_run(own).err().map(|error| (change.id.clone(), error)));
        }
        refusals
    }

    /// Returns the change that each resource needs, in order. Groups, schemas and contracts need one API call each;
    /// other objects are read in bulk.
    pub async fn plan(&self, resources: &[Resource]) -> Vec<Result<Option<Change>, Error>> {
        let observer = ObjectReader::for_objects(resources.iter().map(Resource::id));
        let plans = run_concurrently(resources.iter().map(|resource| self.plan_one(&observer, resource)));
        plans.await
    }

    fn plan_one<'a>(
        &'a self,
        observer: &'a ObjectReader,
        resource: &'a Resource,
    ) -> BoxFuture<'a, Result<Option<Change>, Error>> {
        Box::pin(async move {
            let admin = self.admin(resource.id.kind, &resource.id.tenant)?;
            let mut current = observer.read(&admin, &resource.id).await?;
            if let (Spec::Schema(new), Some(ExistingObject { spec: Spec::Schema(old), .. })) =
                (&resource.spec, &mut current)
            {
                Box::pin(new.adopt_if_registered(&admin, old)).await?;
            }
            if let (Spec::Stream(new), Some(ExistingObject { spec: Spec::Stream(old), .. })) =
                (&resource.spec, &mut current)
                && (new.regions != old.regions || new.region_retention != old.region_retention)
            {
                // A spec may still name a removed region, or leave it out as an export does.
                let mut removed = observer.removed_regions(&admin).await?.clone();
                removed
                    .retain(|name| !new.regions.contains(name) && !new.region_retention.contains_key(name));
                forget_regions(&removed, Some(&mut old.regions), &mut old.region_retention);
            }
            if let (Spec::Group(desired), Some(existing)) = (&resource.spec, &mut current)
                && matches!(&existing.spec, Spec::Group(group) if group.scope.is_some() && desired.scope.is_none())
            {
                // The group may be global because its stream fails over with the tenant.
                let stream_id = ObjectId::new(Kind::Stream, &resource.id.tenant, &desired.stream);
                let stream = observer.read(&admin, &stream_id).await?;
                existing.stream_metadata = stream.map(|stream| stream.stream_metadata).unwrap_or_default();
            }
            if let (Spec::Grant(grant), None) = (&resource.spec, &current)
                && let Some(accounts) = observer.visible_accounts(&admin).await?
            {
                grant.own_service_account_exists(&resource.id.tenant, accounts)?;
            }
            Change::plan(resource, current)
        })
    }

    /// Applies a planned change. If it fails partway, planning again yields the remaining part.
    ///
    /// # Errors
    /// See [`Error::reason`].
    pub fn apply<'a>(&'a self, change: &'a Change) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let id = &change.id;
            let admin = self.admin(id.kind, &id.tenant)?;
            let missing = |name: &str| {
                Error::DependencyNotFound(format!("service account {name} does not exist; create it"))
            };
            // Check a service account again, because another tenant may have taken its name since planning.
            let _guard = if id.kind == Kind::ServiceAccount {
                let guard = self.0.service_account_lock.lock().await;
                match (ServiceAccounts::read(&admin).await?.get(&id.tenant, &id.name), change.action) {
                    (Err(_), ChangeAction::Delete) => return Ok(()),
                    (Err(error), _) => return Err(error),
                    (Ok(None), ChangeAction::Update) => return Err(missing(&id.name)),
                    _ => Some(guard),
                }
            } else {
                None
            };
            let observer = ObjectReader::default();
            if let Some(Spec::Grant(spec)) = &change.desired_spec
                && let Some(name) = &spec.service_account
                && let Some(accounts) = observer.visible_accounts(&admin).await?
                && !spec.own_service_account_exists(&id.tenant, accounts)?
            {
                return Err(missing(name));
            }
            change.interpret(Box::pin(change.calls.execute(&admin, id)).await)
        })
    }

    /// Returns the tenants that the client can see, except the system tenant.
    ///
    /// # Errors
    /// The call fails.
    pub async fn tenants(&self) -> Result<Vec<TenantName>, Error> {
        let tenants = self.0.client.admin().list_tenants().await?.into_iter();
        let names = tenants.filter_map(|tenant| TenantName::new(tenant.name).ok());
        Ok(names.filter(|name| *name != TenantName::system()).collect())
    }

    /// Returns a tenant's objects of one kind, ordered by name.
    ///
    /// # Errors
    /// A call fails.
    pub async fn export(&self, tenant: &TenantName, kind: Kind) -> Result<Vec<Resource>, Error> {
        let (admin, mut listing) = (self.admin(kind, tenant)?, Listing::default());
        Box::pin(listing.read(&admin, kind)).await?;
        listing.resources(tenant, kind)
    }

    /// Returns the dead-letter streams of a tenant's queues in all regions, including unreachable ones.
    ///
    /// # Errors
    /// A call fails.
    pub async fn dead_letter_streams(&self, tenant: &TenantName) -> Result<Vec<ObjectId>, Error> {
        let (admin, mut queues) = (self.admin(Kind::Group, tenant)?, BTreeSet::new());
        for region in self.0.client.admin().topology().await?.regions {
            let groups = empty_if_unsupported(admin.list_groups_of_region(&region.name).await)?;
            for row in groups.into_iter().filter(|row| row.is_queue) {
                queues.insert((row.stream.unwrap_or_default().stream, row.group, row.active_region));
            }
        }
        let mut streams = Vec::new();
        for (stream, queue, region) in queues {
            let state = none_if_not_found(Box::pin(admin.group_state(&stream, &queue, &region)).await)?;
            let settings = state.and_then(|state| state.settings?.queue);
            streams.extend(settings.map(|queue| ObjectId::new(Kind::Stream, tenant, &queue.dead_letters)));
        }
        Ok(streams)
    }
}
