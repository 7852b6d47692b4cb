//! Reads objects from the cluster. An observer fetches each listing at most once, so it serves one pass only.

use std::collections::{HashMap, HashSet};

use meridian_sdk::residency::active_regions;
use meridian_sdk::{Admin, Reason, SdkError, v1};
use meridian_types::TenantName;
use tokio::sync::OnceCell;

use crate::account::Accounts;
use crate::change::Observed;
use crate::error::{Error, empty_if_unsupported, found};
use crate::grant::{GrantSpec, grant_name};
use crate::group::GroupSpec;
use crate::object::{Kind, ObjectId};
use crate::schema::SchemaSpec;
use crate::stream::{Contract, StreamRevision, StreamSpec};
use crate::tenant::TenantSpec;

/// Maximum number of a tenant's streams that are read individually, instead of with a listing.
const MAX_STREAM_LOOKUPS: usize = 16;

/// A listing that is fetched on first use. A failure is kept too, so that an outage costs one timeout.
type Listing<T> = OnceCell<Result<T, SdkError>>;
type Streams = HashMap<String, v1::Stream>;

#[derive(Default)]
pub(crate) struct Observer {
    /// Has an entry for each tenant whose streams are listed.
    streams: HashMap<TenantName, Listing<Streams>>,
    tenants: Listing<Vec<v1::Tenant>>,
    quotas: Listing<Vec<v1::Quota>>,
    accounts: Listing<Accounts>,
    grants: Listing<HashSet<String>>,
}

async fn cached<T, F>(listing: &Listing<T>, fetch: impl FnOnce() -> F) -> Result<&T, SdkError>
where
    F: Future<Output = Result<T, SdkError>>,
{
    listing.get_or_init(|| Box::pin(fetch())).await.as_ref().map_err(SdkError::clone)
}

async fn list_streams(admin: &Admin) -> Result<Streams, SdkError> {
    let streams = found(admin.list_streams().await)?.unwrap_or_default().into_iter();
    Ok(streams.map(|stream| (stream.name.clone().unwrap_or_default().stream, stream)).collect())
}

async fn list_quotas(admin: &Admin) -> Result<Vec<v1::Quota>, SdkError> {
    let response = admin.list_quotas(v1::ListQuotasRequest::default()).await;
    empty_if_unsupported(response.map(|page| page.quotas.into_iter().filter_map(|row| row.quota).collect()))
}

async fn list_grants(admin: &Admin) -> Result<HashSet<String>, SdkError> {
    Ok(admin.list_grants().await?.iter().map(grant_name).collect())
}

impl Observer {
    /// Creates an observer that is about to read these objects.
    pub(crate) fn for_objects<'a>(ids: impl Iterator<Item = &'a ObjectId>) -> Self {
        let mut counts: HashMap<&TenantName, usize> = HashMap::new();
        for id in ids.filter(|id| id.kind == Kind::Stream) {
            *counts.entry(&id.tenant).or_default() += 1;
        }
        let listed = counts.into_iter().filter(|(_, count)| *count > MAX_STREAM_LOOKUPS);
        Self {
            streams: listed.map(|(tenant, _)| (tenant.clone(), Listing::new())).collect(),
            ..Self::default()
        }
    }

    async fn tenants(&self, admin: &Admin) -> Result<&Vec<v1::Tenant>, SdkError> {
        cached(&self.tenants, || admin.list_tenants()).await
    }

    /// Returns `None` if the principal may not list accounts, as is the case for the owner of one tenant.
    pub(crate) async fn visible_accounts(&self, admin: &Admin) -> Result<Option<&Accounts>, SdkError> {
        match cached(&self.accounts, || Accounts::read(admin)).await {
            Err(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the names of a tenant's objects of one kind. `admin` must be a client for that tenant.
    pub(crate) async fn names(
        &mut self,
        admin: &Admin,
        tenant: &TenantName,
        kind: Kind,
    ) -> Result<Vec<String>, Error> {
        Ok(match kind {
            Kind::Tenant => vec![tenant.to_string()],
            Kind::Schema => {
                let request = v1::ListSchemaVersionsRequest {
                    subject_prefix: ":*:".to_owned(),
                    latest_only: true,
                    omit_text: true,
                    ..Default::default()
                };
                let versions = found(empty_if_unsupported(admin.list_schema_versions(request).await))?;
                versions.into_iter().flatten().map(|version| version.subject).collect()
            }
            Kind::Stream => {
                let streams = list_streams(admin).await?;
                let names = streams.keys().cloned().collect();
                self.streams.insert(tenant.clone(), Listing::new_with(Some(Ok(streams))));
                names
            }
            Kind::Group => {
                let groups =
                    found(empty_if_unsupported(admin.list_groups(None).await))?.into_iter().flatten();
                groups.map(|row| format!("{}@{}", row.stream.unwrap_or_default().stream, row.group)).collect()
            }
            Kind::ServiceAccount => cached(&self.accounts, || Accounts::read(admin)).await?.names(tenant),
            Kind::Grant => {
                let grants = cached(&self.grants, || list_grants(admin)).await?;
                grants.iter().filter(|name| GrantSpec::from_name(tenant, name).is_some()).cloned().collect()
            }
        })
    }

    /// Reads one object. `admin` must be a client for its tenant.
    pub(crate) async fn read(&self, admin: &Admin, id: &ObjectId) -> Result<Option<Observed>, Error> {
        Ok(match id.kind {
            Kind::Tenant => {
                let tenants = self.tenants(admin).await?;
                let Some(tenant) = tenants.iter().find(|tenant| tenant.name == id.name) else {
                    return Ok(None);
                };
                let quotas = cached(&self.quotas, || list_quotas(admin)).await?;
                let quota = quotas.iter().find(|quota| quota.tenant == id.name);
                Some(Observed::new(TenantSpec::from_wire(&id.name, active_regions(&tenant.regions), quota)))
            }
            Kind::Schema => Box::pin(SchemaSpec::read(admin, &id.name)).await?.map(Observed::new),
            Kind::Stream => Box::pin(self.read_stream(admin, id)).await?,
            Kind::Group => {
                let (stream, group) = id.stream_and_group();
                found(Box::pin(admin.get_group(stream, group)).await)?
                    .map(GroupSpec::from_wire)
                    .map(Observed::new)
            }
            Kind::ServiceAccount => {
                let accounts = cached(&self.accounts, || Accounts::read(admin)).await?;
                accounts.get(&id.tenant, &id.name)?.map(Observed::new)
            }
            Kind::Grant => {
                let exists = cached(&self.grants, || list_grants(admin)).await?.contains(&id.name);
                GrantSpec::from_name(&id.tenant, &id.name).filter(|_| exists).map(Observed::new)
            }
        })
    }

    async fn read_stream(&self, admin: &Admin, id: &ObjectId) -> Result<Option<Observed>, SdkError> {
        let stream = match self.streams.get(&id.tenant) {
            Some(listing) => cached(listing, || list_streams(admin)).await?.get(&id.name).cloned(),
            None => found(admin.get_stream(&id.name).await)?,
        };
        let Some(stream) = stream else { return Ok(None) };
        let contract = if stream.has_contract { found(admin.stream_contract(&id.name).await)? } else { None };
        let contract = Contract::from_wire(contract.unwrap_or_default());
        Ok(Some(Observed {
            revision: StreamRevision { version: stream.version, has_own_shards: stream.shards.is_some() },
            spec: StreamSpec::from_wire(&id.name, stream.settings.unwrap_or_default(), contract).into(),
        }))
    }
}
