//! Plans, applies, deletes and exports resources of any kind in one cluster.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::BoxFuture;
use meridian_sdk::{Admin, Client, ClientOptions, v1};
use meridian_types::TenantName;
use parking_lot::Mutex;

use crate::account::{ServiceAccounts, service_account_principal};
use crate::change::{Change, ExistingObject};
use crate::concurrency::run_concurrently;
use crate::error::{Error, empty_if_unsupported, none_if_not_found};
use crate::grant::parse_grant_name;
use crate::listing::Listing;
use crate::object::{Kind, ObjectId};
use crate::object_reader::ObjectReader;
use crate::resource::{Resource, Spec};
use crate::stream::{StreamMetadata, forget_regions};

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

    /// Makes one object match its resource. Returns the change, or `None` if none was needed.
    ///
    /// # Errors
    /// See [`Error::reason`].
    pub async fn reconcile(&self, resource: &Resource) -> Result<Option<Change>, Error> {
        let observer = ObjectReader::default();
        let change = self.plan_one(&observer, resource).await?;
        if let Some(change) = &change {
            self.apply(change).await?;
        }
        Ok(change)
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
            if let Spec::Schema(desired) = &resource.spec {
                let latest = match current {
                    Some(ExistingObject { spec: Spec::Schema(latest), .. }) => Some(latest),
                    _ => None,
                };
                current =
                    Box::pin(desired.compare_with_registry(&admin, latest)).await?.map(ExistingObject::new);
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
        /// Returns the current spec, which has the same kind as the desired one.
        macro_rules! current {
            ($kind:ident) => {
                match &change.current_object {
                    Some(ExistingObject { spec: Spec::$kind(spec), .. }) => Some(spec),
                    _ => None,
                }
            };
        }
        Box::pin(async move {
            let id = &change.id;
            let admin = self.admin(id.kind, &id.tenant)?;
            match &change.desired_spec {
                Spec::Tenant(spec) => Box::pin(spec.apply(&admin, current!(Tenant))).await,
                Spec::Schema(spec) => Box::pin(spec.apply(&admin, current!(Schema))).await,
                Spec::Stream(spec) => {
                    let revision = change
                        .current_object
                        .as_ref()
                        .map_or(StreamMetadata::default(), |row| row.stream_metadata);
                    Box::pin(spec.apply(&admin, current!(Stream), revision)).await
                }
                Spec::Group(spec) => Box::pin(spec.apply(&admin, current!(Group))).await,
                Spec::ServiceAccount(spec) => {
                    let _guard = self.0.service_account_lock.lock().await;
                    let is_new = ServiceAccounts::read(&admin).await?.get(&id.tenant, &id.name)?.is_none();
                    Box::pin(spec.apply(&admin, &id.tenant, is_new)).await
                }
                Spec::Grant(spec) => {
                    // Check the service account again, because it may have been created since planning, possibly by
                    // another tenant.
                    let observer = ObjectReader::default();
                    if let Some(name) = &spec.service_account
                        && let Some(accounts) = observer.visible_accounts(&admin).await?
                        && !spec.own_service_account_exists(&id.tenant, accounts)?
                    {
                        return Err(Error::DependencyNotFound(format!(
                            "service account {name} does not exist; create it"
                        )));
                    }
                    admin.create_grant(parse_grant_name(&id.name)).await?;
                    Ok(())
                }
            }
        })
    }

    /// Deletes an object, if it exists. Never deletes the tenant `default`, or a service account that the object's
    /// tenant does not own.
    ///
    /// # Errors
    /// The cluster refuses, for example because of deletion protection.
    pub fn delete<'a>(&'a self, id: &'a ObjectId) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let admin = self.admin(id.kind, &id.tenant)?;
            let result = match id.kind {
                Kind::Tenant if id.tenant == TenantName::default() => Ok(()),
                Kind::Tenant => admin.delete_tenant(&id.name).await.map(drop),
                Kind::Schema => {
                    let request =
                        v1::DeleteSchemaVersionsRequest { subject: id.name.clone(), ..Default::default() };
                    admin.delete_schema_versions(request).await.map(drop)
                }
                Kind::Stream => admin.delete_stream(&id.name).await,
                Kind::Group => {
                    let (stream, group) = id.stream_and_group();
                    admin.delete_group(stream, group).await
                }
                Kind::ServiceAccount => {
                    let _guard = self.0.service_account_lock.lock().await;
                    if ServiceAccounts::read(&admin).await?.get(&id.tenant, &id.name).is_err() {
                        return Ok(());
                    }
                    admin.delete_service_account(&service_account_principal(&id.name)).await.map(drop)
                }
                Kind::Grant => admin.delete_grant(parse_grant_name(&id.name)).await.map(drop),
            };
            none_if_not_found(result)?;
            Ok(())
        })
    }

    /// Returns the objects that certainly do not exist. An object that cannot be read is not among them.
    pub async fn missing_objects(&self, ids: Vec<ObjectId>) -> Vec<ObjectId> {
        let observer = ObjectReader::for_objects(ids.iter());
        let lookups = run_concurrently(ids.iter().map(|id| self.read(&observer, id)));
        let objects = lookups.await;
        ids.into_iter().zip(objects).filter(|(_, object)| *object == Ok(None)).map(|(id, _)| id).collect()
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

    fn read<'a>(
        &'a self,
        observer: &'a ObjectReader,
        id: &'a ObjectId,
    ) -> BoxFuture<'a, Result<Option<Resource>, Error>> {
        Box::pin(async move {
            let admin = self.admin(id.kind, &id.tenant)?;
            Ok(observer.read(&admin, id).await?.map(|object| Resource { id: id.clone(), spec: object.spec }))
        })
    }
}
